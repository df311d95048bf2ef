"""Choose a walk by seed, with sizes of the production code that are small enough to be reached."""

from __future__ import annotations

from contextlib import ExitStack
from random import Random
from unittest.mock import patch

from kvstore.cluster.replication import key_log, transfer
from tests.simulation.walks.busy_walk import BusyWorld
from tests.simulation.walks.moving import MovingWorld
from tests.simulation.walks.read_walk import ReadWalk
from tests.simulation.walks.rot_walk import RottingWorld
from tests.simulation.walks.watch_walk import WatchedWorld

WALKS = (BusyWorld, BusyWorld, MovingWorld, MovingWorld, WatchedWorld, RottingWorld)

READ_WALKS = 5
"""One seed out of this many also walks with gets alone."""


def walk(seed: int) -> None:
    """Run one walk.

    Raises:
        AssertionError: an invariant was violated.
    """
    rng = Random(f"{seed} walk")
    kind = rng.choice(WALKS)
    sizes: list[tuple[object, str, int]] = []
    if kind in (BusyWorld, MovingWorld) and rng.random() < 0.5:
        sizes = [
            (key_log, "KEY_LOG_ENTRIES_MAX", rng.choice((1, 3))),
            (key_log, "KEY_LOG_EVICTION_STEP", 1),
            (transfer, "CHUNK_BYTES", 1),
            (transfer, "PAGE_BYTES", rng.choice((1, 1_000_000))),
        ]
    with ExitStack() as stack:
        for module, name, value in sizes:
            stack.enter_context(patch.object(module, name, value))
        kind(seed).run()
    if seed % READ_WALKS == 0:
        ReadWalk(seed).run()
