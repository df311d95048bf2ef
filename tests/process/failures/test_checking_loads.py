"""The loads that report lost writes find a planted one, and fail if they have done nothing."""

import threading
from types import SimpleNamespace

import click
import pytest

import kvstore
from kvstore.cli.local import steady_load
from kvstore.cli.local.steady_load import SteadyLoad
from tests.bench.faults.failover import checked_report
from tests.bench.faults.load import Load
from tests.bench.faults.scenarios import Rows
from tests.nemesis import busy_tag
from tests.support.counter_watches import Counts
from tests.support.counters import Counters
from tests.support.waiting import WAIT_S, wait_for


@pytest.fixture(autouse=True)
def _no_keys(db):
    db.delete_prefix("", all=True)


def lost(method, db, *arguments, **options):
    pass


def doubled(method, db, *arguments):
    method(db, *arguments)
    return method(db, *arguments)


def stale(method, db, *arguments):
    return method(db, *arguments) - 1


def crashed(*_):
    raise KeyError("n3")


@pytest.fixture
def plant(monkeypatch):
    """Replace the first call of a client's method by one of the functions above."""

    def plant(name, anomaly, client=kvstore.Client):
        method, first = getattr(client, name), threading.Lock()

        def call(*arguments, **options):
            if first.acquire(blocking=False):
                return anomaly(method, *arguments, **options)
            return method(*arguments, **options)

        monkeypatch.setattr(client, name, call)

    return plant


def test_the_failover_benchmark_fails_after_a_loss_that_later_writes_follow(cluster, db):
    with Load(cluster.url, slot_count=8, rest_s=0.01) as load:
        wait_for(lambda: load.acknowledged, "a write")
        key = min(load.acknowledged.copy())
        db.delete(key)
        goal = len(load.calls) + 40
        wait_for(lambda: len(load.calls) > goal, "more writes")
    assert load.lost() == [key]
    with pytest.raises(click.ClickException, match="1 lost, 0 errors"):
        checked_report(load, Rows())


def test_a_load_raises_the_error_of_a_crashed_caller(cluster, plant):
    plant("__enter__", crashed)
    with pytest.raises(KeyError), Load(cluster.url, slot_count=8):
        pass


def test_loads_without_writes_fail(cluster):
    with pytest.raises(AssertionError, match="no write was acknowledged"):
        Load(cluster.url, slot_count=8).lost()
    with pytest.raises(AssertionError, match="no write was acknowledged"):
        Counters(cluster.url, start=False).check(cluster)


@pytest.mark.parametrize(
    ("method", "anomaly", "message"),
    [
        ("incr", doubled, "increment 1 of w:0:0 returned 2"),
        ("incr", crashed, "KeyError"),
        ("get", stale, "returned 0 after 1 increments"),
        ("put_many", lost, "64 keys have lost"),
    ],
)
def test_the_counters_find_an_anomaly(cluster, plant, method, anomaly, message):
    plant(method, anomaly)
    counters = Counters(cluster.url, threads=1)
    counters.more(2)
    with pytest.raises(AssertionError, match=message):
        counters.check(cluster)


@pytest.mark.parametrize("values", [[1, 3], [1, 1, 2], [2, 1]], ids=["lost", "doubled", "swapped"])
def test_a_watch_of_counters_finds_a_wrong_event(values):
    counts = Counts()
    for value in values:
        counts.add(SimpleNamespace(type="put", key="w:0:0", value=value))
    with pytest.raises(AssertionError):
        counts.check()


def test_the_busy_tag_of_nemesis_finds_a_doubled_increment(cluster, plant, monkeypatch):
    async def twice(incr, db, key):
        await incr(db, key)
        stop.set()
        return await incr(db, key)

    stop, errors = threading.Event(), []
    plant("incr", twice, kvstore.AsyncClient)
    total, queue = SimpleNamespace(value=0), SimpleNamespace(put=errors.append)
    monkeypatch.setattr(busy_tag, "TIMEOUTS", (WAIT_S,))
    busy_tag.run_counters(cluster.url, stop, total, queue)
    assert errors == ["{busy}0 went from 0 to 2, with 0 unknown"]


@pytest.fixture
def losses_of_demo(cluster, monkeypatch):
    """Run the load of `kvstore up` until it has written each key three times."""
    monkeypatch.setattr(steady_load, "KEYS", steady_load.KEYS[:8])

    def run():
        with SteadyLoad(cluster.url) as load:
            wait_for(lambda: load.writes >= 3 * len(steady_load.KEYS), "three rounds")
        return load.lost

    return run


@pytest.mark.parametrize(("method", "anomaly"), [("put", lost), ("get", stale)])
def test_the_demo_counts_a_single_loss_once(losses_of_demo, plant, method, anomaly):
    plant(method, anomaly)
    assert losses_of_demo() == 1


def test_the_demo_counts_no_expired_key_as_lost(losses_of_demo, monkeypatch):
    """Its keys expire while a laptop sleeps."""
    monkeypatch.setattr(steady_load, "TTL_S", 0.002)
    assert losses_of_demo() == 0
