"""Choose a walk by seed, with sizes of the production code that are small enough to be reached."""

from contextlib import ExitStack
from random import Random
from unittest.mock import patch

from kvstore.cluster.replication import key_log, retention, transfer
from tests.simulation.walks.busy_walk import BusyWorld
from tests.simulation.walks.long_logs import PLENTY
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
    short_entries = 4
    long_entries = PLENTY
    sizes: list[tuple[object, str, int]] = []
    if kind in (BusyWorld, MovingWorld) and rng.random() < 0.5:  # whole copies of many pages
        short_entries = long_entries = rng.choice((1, 3))
        sizes = [
            (key_log, "LOG_PAGE_BYTES", 1),
            (transfer, "CHUNK_BYTES", 1),
            (transfer, "PAGE_BYTES", rng.choice((1, 1_000_000))),
        ]
    sizes += [
        (key_log, "KEY_LOG_ENTRIES_MAX", short_entries),
        (key_log, "KEY_LOG_EVICTION_STEP", 1),
        (retention, "CLUSTER_ENTRIES_MIN", 0),
        (retention, "SLOT_ENTRIES_MAX", long_entries),
    ]
    with ExitStack() as stack:
        for module, name, value in sizes:
            stack.enter_context(patch.object(module, name, value))
        kind(seed).run()
        if seed % READ_WALKS == 0:
            ReadWalk(seed).run()
