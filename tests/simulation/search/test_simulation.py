"""Whole clusters from fixed seeds; `make simulate` runs more of them."""

import os
import re
import subprocess
import sys
from dataclasses import replace

import pytest

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.replication.messages import SlotMessage
from kvstore.cluster.slot_table import SlotTable
from tests.simulation.planted import replication as planted
from tests.simulation.planted.other_layers import scan_repeats_the_last_key
from tests.simulation.planted.registry import Plant, all_bugs
from tests.simulation.plants import default_names, is_slip
from tests.simulation.runtime.process_loop import Violation
from tests.simulation.search.plan import Plan, draw_plan, draw_whole_plan, with_tables
from tests.simulation.search.shrink import Shrinker, kind_of, run, story
from tests.simulation.search.world import World
from tests.simulation.seeds import chunks
from tests.simulation.simulate import quiet, run_seed
from tests.simulation.workloads.watches import changes_of

CHAOS_S = 5.0
"""Limit for the length of a seed here: many short ones show more than a few long ones."""

pytestmark = pytest.mark.timeout(1800)
"""CPU time on a busy machine."""

FOUND: list[int] = [20_072, 100_168]
"""Seeds that once found a bug, with their plans of that time."""

PLANTED_SEEDS_MAX = 100


@pytest.fixture(autouse=True)
def _quiet() -> None:
    quiet()


@pytest.mark.parametrize("seeds", chunks(300, size=5, quick=5))
def test_invariants_hold(seeds):
    worlds = [World(seed, shortened(draw_plan(seed))) for seed in seeds]
    for world in worlds:
        world.run()
    assert any(world.chaos.count for world in worlds)
    assert any(changes_of(event) for world in worlds for event in world.history.events)


@pytest.mark.parametrize("seeds", chunks(80, size=2, quick=2))
def test_invariants_hold_with_transactions_across_slots(seeds):
    worlds = [World(seed, shortened(draw_whole_plan(seed))) for seed in seeds]
    for world in worlds:
        world.run()


def test_most_seeds_have_transactions_across_slots_and_the_rest_of_their_plan_stays():
    wholes = [draw_whole_plan(seed) for seed in range(50)]
    assert sum(plan.transactions is not None for plan in wholes) > 35
    for seed, whole in enumerate(wholes):
        assert tuple(fault for fault in whole.faults if not fault.step) == draw_plan(seed).faults


@pytest.mark.long
@pytest.mark.parametrize("seed", FOUND)
def test_seeds_that_once_found_a_bug_pass(seed: int) -> None:
    World(seed).run()


@pytest.mark.long
def test_a_node_leaves_while_requests_wait_for_a_primary() -> None:
    assert run_seed(800_151).fault == ""


@pytest.mark.long
def test_the_last_look_waits_for_a_batch_that_outlasts_the_timeout_of_the_workload():
    assert run_seed(1_500_288).fault == ""


@pytest.mark.long
def test_the_checkers_do_not_read_the_store_of_a_node_that_has_just_closed():
    assert run_seed(1_600_076).fault == ""


@pytest.mark.long
def test_a_seed_is_one_run_in_any_process() -> None:
    """Another process iterates over sets in another order, if a run depends on that.

    `simulate` itself repeats this seed and compares the traces.
    """
    command = [sys.executable, "-m", "tests.simulation.simulate", "0"]
    outputs = {
        subprocess.run(
            command, env=os.environ | {"PYTHONHASHSEED": seed}, check=True, capture_output=True
        ).stdout
        for seed in ("1", "2")
    }
    assert len(outputs) == 1


@pytest.mark.long
def test_a_run_that_differs_from_its_repetition_is_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    once = run(0)
    runs = iter((once, once, once, run(1)))
    monkeypatch.setattr("tests.simulation.simulate.run", lambda *_: next(runs))
    assert run_seed(0).fault == ""
    assert run_seed(0).fault.startswith("not one run")


def test_a_growing_table_of_a_node_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def receive(self: SlotTable, sender: NodeId, messages: list[SlotMessage]) -> None:
        vars(self).setdefault("forgotten", []).extend([messages] * 10)  # whatever the seed
        original(self, sender, messages)

    original = SlotTable.receive
    monkeypatch.setattr(SlotTable, "receive", receive)
    with pytest.raises(Violation, match=r"still has \d+ entries in .*forgotten"):
        World(7).run()


@pytest.mark.parametrize("name", default_names())
@pytest.mark.long
def test_every_planted_bug_can_be_applied(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    plant = all_bugs()[name].apply
    plant(monkeypatch)  # raises if the name does not exist
    assert plant.__doc__


@pytest.mark.parametrize("plant", [planted.accept_gap, scan_repeats_the_last_key])
@pytest.mark.long
def test_a_planted_bug_is_found(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    assert first_fault() is not None


@pytest.mark.long
@pytest.mark.longest
def test_a_failing_plan_is_reduced(monkeypatch: pytest.MonkeyPatch) -> None:
    planted.accept_gap(monkeypatch)
    found = first_fault()
    assert found is not None
    seed, fault = found
    monkeypatch.setattr("tests.simulation.search.shrink.RUNS_MAX", 16)
    plan = draw_plan(seed)
    small = Shrinker(seed, fault, plan).shrink()
    assert len(small.faults) < len(plan.faults)
    world, again = run(seed, small, logging=True)
    assert kind_of(again) == kind_of(fault)
    log = "\n".join(story(world, again))
    assert again.splitlines()[-1] in log
    broken = re.search(r"slot (\d+)", again)
    assert broken is not None
    assert set(re.findall(r"n\d (slot \d+):", log)) == {f"slot {broken[1]}"}
    assert f"slot {broken[1]}: leads" in log or f"slot {broken[1]}: wants to lead" in log


def first_fault() -> tuple[int, str] | None:
    """Return the first seed that fails, and its violation."""
    for seed in range(PLANTED_SEEDS_MAX):
        _, fault = run(seed)
        assert not is_slip(fault), fault
        if fault:
            return seed, fault
    return None


def shortened(plan: Plan) -> Plan:
    """Return only the beginning of a plan."""
    faults = tuple(fault for fault in plan.faults if fault.at < CHAOS_S)
    return replace(plan, chaos_seconds=CHAOS_S, round_seconds=3.0, faults=faults)


def with_a_table_workload(seed):
    return replace(
        with_tables(seed, shortened(draw_whole_plan(seed)), share=1.0), chaos_seconds=12.0
    )


@pytest.mark.parametrize("seeds", chunks(20, size=1, quick=1))
def test_invariants_hold_with_tables(seeds):
    for seed in seeds:
        world = World(seed, with_a_table_workload(seed))
        world.run()
        assert all(world.tables.counts[work] for work in ("writes", "audits", "builds"))


@pytest.mark.long
def test_a_planted_bug_in_the_marks_is_found(monkeypatch):
    all_bugs()["marks_survive_a_build"].apply(monkeypatch)
    faults = (run(seed, with_a_table_workload(seed))[1] for seed in range(PLANTED_SEEDS_MAX))
    assert "table: the index" in next(filter(None, faults))
