"""A job for torchrun: counts together with the other workers, with a checkpoint after each step.

Its argument is the folder of the checkpoints. It ends when the key ``end`` exists in that folder.
"""

import itertools
import sys
import time

import torch
import torch.distributed as dist

import kvstore
from kvstore.torch.checkpoints import Checkpoints

dist.init_process_group("gloo")
rank, db = dist.get_rank(), kvstore.connect()
checkpoints = Checkpoints(f"kv://{sys.argv[1]}")
state = {"sum": torch.zeros(1), "random": torch.manual_seed(rank)}
done = checkpoints.load_newest(state) or 0
sys.stdout.write(f"rank {rank} of {dist.get_world_size()}, from step {done}\n")
for step in itertools.count(done + 1):
    counts = torch.tensor([1, db.get(f"{sys.argv[1]}/end") or 0])
    dist.all_reduce(counts)
    assert counts[0] == dist.get_world_size()
    state["sum"] += step
    assert state["sum"] == step * (step + 1) / 2
    batch = torch.randint(1 << 60, ()).item()
    checkpoints.save(state, step)
    sys.stdout.write(f"rank {rank} drew {batch} for step {step}\n")
    sys.stdout.flush()
    if counts[1]:
        break
    time.sleep(0.1)
sys.stdout.write("done\n")
dist.destroy_process_group()
