"""Work goes on while a minority stays faulty, and the check notices when it does not."""

import re
from dataclasses import replace
from itertools import product, takewhile

import pytest

from tests.simulation.checkers.liveness import WORK_S
from tests.simulation.planted import liveness as planted_liveness
from tests.simulation.search.plan import (
    LastingFault,
    LivenessPlan,
    draw_plan,
    draw_whole_plan,
    with_liveness,
)
from tests.simulation.search.shrink import run
from tests.simulation.search.world import World
from tests.simulation.simulate import quiet

pytestmark = pytest.mark.timeout(1800)
"""CPU time on a busy machine."""

CALM_SEED = 7
"""It has three nodes and slow timers, which saves CPU time."""

FAULTS = [
    LastingFault("kill"),
    LastingFault("freeze"),
    LastingFault("lose"),
    LastingFault("cut from all", "in"),
    LastingFault("cut from nodes", "out"),
    LastingFault("cut from some nodes"),
    LastingFault("cut from clients"),
]


@pytest.fixture(autouse=True)
def _quiet():
    quiet()


def only_fault(fault, *, is_busy=True):
    """Return a plan without chaos, in which one node gets this lasting fault."""
    liveness = LivenessPlan((fault,), is_busy, step="Vote", idle_seconds=1.0)
    return replace(draw_plan(CALM_SEED), faults=(), chaos_seconds=0.1, liveness=liveness)


def cases():
    """Yield each fault, busy and idle. One case is among the quick tests."""
    for fault, is_busy in product(FAULTS, (True, False)):
        marks = [] if fault.kind == "freeze" and is_busy else [pytest.mark.long]
        name = f"{fault.kind}, {'busy' if is_busy else 'idle'}"
        yield pytest.param(fault, is_busy, id=name, marks=marks)


@pytest.mark.parametrize(("fault", "is_busy"), [*cases()])
def test_work_goes_on_with_a_lasting_fault(fault, is_busy):
    world = World(CALM_SEED, only_fault(fault, is_busy=is_busy))
    world.run()
    minority = world.liveness.minority
    assert [*minority.faults.values()] == [fault]
    assert not minority.without_quorum
    late = [event for event in world.history.events if event.key.startswith("job:")]
    assert any(event.began_at >= minority.failed_at + WORK_S for event in late)


@pytest.mark.long
@pytest.mark.parametrize("seed", [12, 16, 18, 24, 5009])
def test_work_goes_on_after_the_chaos(seed):
    world = World(seed, with_liveness(seed, draw_whole_plan(seed)))
    world.run()
    assert world.liveness.progress_seconds


@pytest.mark.long
def test_the_phase_changes_nothing_before_it():
    def chaos_of(plan):
        world = World(CALM_SEED, plan, logging=True)
        world.run()
        return [*takewhile(lambda line: not line.endswith(" heal"), world.universe.log)]

    plan = draw_whole_plan(CALM_SEED)
    liveness = only_fault(LastingFault("kill"), is_busy=False).liveness
    log = chaos_of(plan)
    assert any("fault" in line for line in log)
    assert chaos_of(replace(plan, liveness=liveness)) == log


@pytest.mark.long
@pytest.mark.parametrize(
    ("plant", "fault", "stalled"),
    [
        (planted_liveness.watch_ignores_silence, "freeze", "watch"),
        (planted_liveness.link_without_ack_timeout, "cut from some nodes", ""),
        (planted_liveness.inquiry_to_the_old_primary, "kill", ".*is locked by a transaction"),
    ],
)
def test_a_bug_that_waits_for_the_faulty_node_is_noticed(plant, fault, stalled, monkeypatch):
    plant(monkeypatch)
    violations = (run(seed, only_fault(LastingFault(fault)))[1] for seed in range(20))
    assert re.match(f"Violation: stalled {stalled}", next(filter(None, violations), "none"))
