"""The CPU time of saving a model and its optimizer from two DDP processes to a local folder."""

import shutil
import time
from pathlib import Path
from typing import Final

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

from kvstore.torch.checkpoints import Checkpoints

RANKS: Final = 2
LAYERS: Final = 10
WIDTH: Final = 2_048
MB: Final = round(3 * 4 * LAYERS * WIDTH**2 / 1e6)
"""Each weight has two moments in the optimizer."""


def cpu_times(place: Path, rounds: int) -> list[tuple[float, float]]:
    """Return for each round the seconds of `Checkpoints.save`, and of PyTorch's ``dcp.save``."""
    place.mkdir(parents=True)
    torch.multiprocessing.spawn(_as_rank, (place, rounds), RANKS)
    times = torch.load(place / "times").tolist()
    shutil.rmtree(place)
    return [(ours, theirs) for ours, theirs in times]


def _as_rank(rank: int, place: Path, rounds: int) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{place}/group", rank=rank, world_size=RANKS)
    layers = (torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.randn(1, WIDTH)).sum().backward()
    optimizer.step()
    state = {"model": model, "optimizer": optimizer}
    times = []
    for step in range(1 + rounds):  # the first round imports modules
        began_s = time.process_time()
        Checkpoints(place / f"ours-{step}").save(state, step)
        middle_s = time.process_time()
        dcp.save(state, checkpoint_id=place / f"theirs-{step}")
        times.append([middle_s - began_s, time.process_time() - middle_s])
    total = torch.tensor(times[1:])
    dist.all_reduce(total)
    if rank == 0:
        torch.save(total, place / "times")
    dist.destroy_process_group()
