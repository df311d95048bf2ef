"""A simulated disk that hangs counts as a fault until its last sync has ended."""

from dataclasses import replace

import pytest

from tests.simulation.runtime.process_loop import Violation
from tests.simulation.search.plan import draw_plan
from tests.simulation.search.world import SERVING_S_MAX, World
from tests.simulation.simulate import quiet

HEAL_AT = 9.0
HANG_FACTOR = 20_000.0
"""Make the disk so slow that a sync takes another 10 to 30 seconds."""


def hanging() -> World:
    """Three nodes; the first one's disk still hangs when all faults stop."""
    quiet()
    plan = replace(
        draw_plan(0),
        nodes=3,
        kinds=("put",),
        sync_seconds=0.001,
        slow_sync_chance=0.0,
        round_seconds=3.0,
        chaos_seconds=6.0,
        faults=(),
    )
    world = World(0, plan)
    world.universe.at(5.0, lambda: setattr(world.machines[0].disk, "slow_factor", HANG_FACTOR))
    return world


@pytest.mark.long
def test_a_disk_that_hangs_is_waited_for_if_another_one_was_lost() -> None:
    world = hanging()
    lost = world.machines[1]

    def lose() -> None:
        lost.crash(silently=False)
        lost.disk.lost = True
        world.start_later(lost, 0.1)

    world.universe.at(8.0, lose)
    world.run()
    assert world._healed_at > HEAL_AT + SERVING_S_MAX


def test_a_disk_that_hangs_is_no_excuse_if_all_others_are_whole(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = hanging()
    world.universe.at(
        8.0, lambda: monkeypatch.setattr(world.invariants, "is_served", lambda: False)
    )
    with pytest.raises(Violation, match="not served"):
        world.run()
    assert world.universe.now == pytest.approx(HEAL_AT + SERVING_S_MAX, abs=0.5)
