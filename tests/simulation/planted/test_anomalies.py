"""Each checker of a simulated cluster finds the anomaly that it is meant to find.

The anomalies are planted between a correct cluster and the checkers, so one short run is enough.
`make check PARTS=plants` searches for bugs in the protocol instead.
"""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvstore import AsyncClient
from kvstore.cluster.slot_table import SlotTable
from tests.simulation import plants, simulate
from tests.simulation.planted.registry import Bug, Search
from tests.simulation.search.plan import TransactionWork, draw_plan
from tests.simulation.search.shrink import run
from tests.simulation.search.world import SLOT_COUNT
from tests.simulation.workloads.watches import Observer

RESET = SimpleNamespace(type="reset", slots=set(range(SLOT_COUNT)))
PLAN = replace(
    draw_plan(0),
    nodes=1,
    callers=1,
    workload_clients=1,
    keys=2,
    observers=0,
    faults=(),
    chaos_seconds=0.5,
    pause_seconds=0.01,
    round_seconds=0.1,
    burst_operations=20,
)


@pytest.fixture(autouse=True)
def _short_runs(monkeypatch):
    simulate.quiet()
    monkeypatch.setattr("tests.simulation.search.world.CLIENTS_S_MAX", 2.0)


def fault_of(*kinds, observers=0):
    return run(0, replace(PLAN, kinds=kinds, observers=observers))[1]


@pytest.fixture(params=["from the start", "after a reset"])
def deliver(request, monkeypatch):
    """Let a function of all events so far return those that the observer gets for the newest."""
    take, events = Observer._take, []

    def plant(choose):
        def take_chosen(observer, event):
            if not events and request.param == "after a reset":
                take(observer, RESET)
            events.append(event)
            for chosen in choose(events):
                take(observer, chosen)

        monkeypatch.setattr(Observer, "_take", take_chosen)

    return plant


def test_a_run_without_an_anomaly_passes(deliver):
    deliver(lambda events: events[-1:])
    assert fault_of("put", "get", "incr", "many", "update", "delete", observers=1) == ""


def test_a_lost_write_is_found(monkeypatch):
    async def acknowledge(*_):
        pass

    monkeypatch.setattr(AsyncClient, "put_many", acknowledge)
    assert "not linearizable" in fault_of("many")


def test_a_doubled_write_is_found(monkeypatch):
    incr = AsyncClient.incr

    async def incr_twice(*arguments, **options):
        await incr(*arguments)
        return await incr(*arguments, **options)

    monkeypatch.setattr(AsyncClient, "incr", incr_twice)
    assert "not linearizable" in fault_of("incr")


def test_a_stale_read_is_found(monkeypatch):
    get_entry, first = AsyncClient.get_entry, {}

    async def get_first(db, key):
        return first.setdefault(key, await get_entry(db, key))

    monkeypatch.setattr(AsyncClient, "get_entry", get_first)
    assert "not linearizable" in fault_of("put", "get")


@pytest.mark.parametrize("kind", ["put", "incr", "many", "update"])
def test_one_missing_event_is_found(deliver, kind):
    deliver(lambda events: [] if len(events) == 6 else events[-1:])
    assert "no event for put" in fault_of(kind, observers=1)


def test_missing_deletions_are_found(deliver):
    deliver(lambda events: [] if events[-1].type == "delete" else events[-1:])
    assert "no event for delete" in fault_of("put", "delete", observers=1)


@pytest.mark.parametrize(
    ("kind", "dropped"),
    [("span", "delete"), ("transact", "delete"), ("bank", "delete"), ("bank", "put")],
)
def test_missing_events_of_transactions_are_found(deliver, kind, dropped):
    deliver(lambda events: [] if events[-1].type == dropped else events[-1:])
    work = TransactionWork(
        workload_clients=2, keys=3, kinds=(kind,), step_fault_chance=0.0, is_contended=True
    )
    _, fault = run(0, replace(PLAN, kinds=("get",), observers=1, transactions=work))
    assert "no event for" in fault
    assert dropped in fault


@pytest.mark.parametrize("again", [1, 4], ids=["doubled", "out of order"])
def test_a_repeated_event_is_found(deliver, again):
    deliver(lambda events: [events[-1], events[-again]] if len(events) == 12 else events[-1:])
    assert "of its slot" in fault_of("put", observers=1)


def test_a_watch_that_never_begins_is_found(monkeypatch):
    monkeypatch.setattr(Observer, "start", lambda _: None)
    assert "never begun" in fault_of("put", observers=1)


def test_seeds_without_faults_and_writes_prove_too_little(monkeypatch):
    monkeypatch.setattr(simulate, "plan_of", lambda _: replace(PLAN, kinds=("get",)))
    assert simulate.missing_work([simulate.run_seed(0)] * 5) == ["faults", "writes"]


def test_a_plant_that_crashes_does_not_count_as_found(monkeypatch):
    def outdated(patch):
        patch.setattr(SlotTable, "__init__", lambda table, *_, **__: table.renamed)

    monkeypatch.setattr(plants, "all_bugs", lambda: {"outdated": Bug(outdated, Search.GENERAL)})
    with pytest.raises(AssertionError, match="outdated is planted wrong"):
        plants.catch("outdated", seeds_max=1)
