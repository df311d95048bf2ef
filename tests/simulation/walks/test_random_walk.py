"""The plain and the busy random walk over fixed seeds."""

from typing import TYPE_CHECKING

import pytest

from tests.simulation.seeds import chunks
from tests.simulation.walks.busy_walk import BusyWorld
from tests.simulation.walks.random_walk import SLOT, World

if TYPE_CHECKING:
    pass


@pytest.mark.parametrize("seeds", chunks(60, size=10, quick=10))
def test_random_walks_keep_the_invariants(seeds):
    for seed in seeds:
        World(seed).run()


@pytest.mark.long
@pytest.mark.parametrize("seeds", chunks(180, size=20, quick=20))
def test_busy_walks_keep_the_invariants(seeds):
    _walk(seeds)


@pytest.mark.long
def test_a_busy_walk_gets_work_done_under_faults() -> None:
    """A walk in which nothing happens would keep the invariants too."""
    done = changed_primary = 0
    for seed in range(20):
        world = BusyWorld(seed)
        for _ in range(world.steps):
            world.step()
        done += sum(op.done for op in world.history)
        rounds = [node.table.slots[SLOT].established.round for node in world.nodes]
        changed_primary += max(rounds) > 2
    assert done >= 60
    assert changed_primary >= 5


@pytest.mark.parametrize("world", [World, BusyWorld])
def test_a_seed_is_one_walk(world: type[World]) -> None:
    assert world(11).run() == world(11).run()
    assert world(11).run() != world(12).run()


def _walk(seeds: range) -> None:
    for seed in seeds:
        BusyWorld(seed).run()
