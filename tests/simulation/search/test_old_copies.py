"""A disk is put back to an old copy while only one other disk has the newest writes."""

from dataclasses import replace

import pytest

from tests.simulation.planted.other_layers import old_copy_unnoticed
from tests.simulation.search.plan import Fault, draw_plan
from tests.simulation.search.shrink import run

pytestmark = pytest.mark.long

SEEDS = range(20)
STOPPED = (Fault(2.0, "oldcopy", 0), Fault(8.0, "oldcopy", 1))
RUNNING = (Fault(2.0, "snapshot", 0),)


def outcome(seed: int, faults: tuple[Fault, ...]) -> tuple[str, int]:
    """Run a seed; return what went wrong, and how many disks were put back."""
    plan = replace(draw_plan(seed), chaos_seconds=12.0, faults=faults)
    world, violation = run(seed, plan)
    return violation, world.chaos.losses


@pytest.mark.parametrize("faults", [STOPPED, RUNNING], ids=["stopped", "running"])
def test_old_copies_lose_no_acknowledged_write(faults: tuple[Fault, ...]) -> None:
    found = [outcome(seed, faults) for seed in SEEDS]
    assert not [violation for violation, _ in found if violation]
    assert any(losses for _, losses in found), "or this has tested nothing"


@pytest.mark.parametrize("faults", [STOPPED, RUNNING], ids=["stopped", "running"])
def test_without_the_check_old_copies_break_a_promise(
    monkeypatch: pytest.MonkeyPatch, faults: tuple[Fault, ...]
) -> None:
    old_copy_unnoticed(monkeypatch)
    assert any(outcome(seed, faults)[0] for seed in range(30))
