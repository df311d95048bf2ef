"""A job for torchrun: counts together with the other workers, with a checkpoint after each step."""

import sys
import time

import torch
import torch.distributed as dist

from kvstore.torch.checkpoints import Checkpoints

STEPS = 40

dist.init_process_group("gloo")
checkpoints = Checkpoints("kv://torch-job")
state = {"steps": torch.zeros(1), "sum": torch.zeros(1)}
done = checkpoints.load_newest(state) or 0
sys.stdout.write(f"rank {dist.get_rank()} of {dist.get_world_size()}, from step {done}\n")
for step in range(done + 1, STEPS + 1):
    one = torch.ones(1)
    dist.all_reduce(one)
    assert one.item() == dist.get_world_size()
    state = {"steps": state["steps"] + 1, "sum": state["sum"] + step}
    checkpoints.save(state, step)
    sys.stdout.write(f"step {step}\n")
    sys.stdout.flush()
    time.sleep(0.1)
assert state["steps"].item() == STEPS
assert state["sum"].item() == STEPS * (STEPS + 1) / 2
sys.stdout.write("done\n")
dist.destroy_process_group()
