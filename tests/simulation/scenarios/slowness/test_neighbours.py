"""A heavy load of one kind does not starve a light caller of another. Times are virtual."""

import itertools
from contextlib import suppress

import pytest

from kvstore.cluster import request_sizes
from kvstore.errors import KVError
from kvstore.node.ports.quota import Quota
from kvstore.node.routing import admission
from tests.simulation.overload import LoadedCluster
from tests.simulation.scenarios.slowness.test_bursts import BurstHarness


def without_backoff(caller):
    """Make a new asyncio client exempt from the quota, as a blocking client is."""
    caller.client._driver.transport._flows.backs_off = False
    return caller


@pytest.mark.long
@pytest.mark.parametrize(("workers", "keys"), [(110, 1), (6, 150)])
@pytest.mark.parametrize("counts_exempt", [True, False])
def test_a_light_client_is_served_beside_workers_that_do_not_back_off(
    monkeypatch, workers, keys, counts_exempt
):
    if not counts_exempt:
        monkeypatch.setattr(Quota, "note_exempt", lambda *_: None)
    cluster = LoadedCluster(clients=1)
    numbers = itertools.count()

    async def work(db):
        while True:
            with suppress(KVError):
                await db.put_many({f"job:{next(numbers)}": 1 for _ in range(keys)})

    for number in range(workers):
        worker = without_backoff(cluster.another_caller(10 + number))
        worker.process.spawn(work(worker.client))
    cluster.pass_time(3)
    errors = cluster.offer(40, seconds=6).errors
    assert (not errors) == counts_exempt, errors


@pytest.fixture
def exempt(monkeypatch):
    """The operations that nodes have counted as exempt."""
    counts = []
    monkeypatch.setattr(Quota, "note_exempt", lambda _, operations: counts.append(operations))
    return counts


def test_each_operation_that_no_quota_applies_to_is_counted_once(exempt):
    harness = BurstHarness(nodes=1)
    worker = without_backoff(harness.another_caller())
    harness.finish(harness.start("connect", 1, caller=worker))

    def counted(work):
        exempt.clear()
        work()
        harness.pass_time(0.1)
        return sum(exempt)

    assert counted(lambda: harness.start("backs off", 10)) == 0
    assert counted(lambda: harness.start("single", 1, caller=worker)) == 1
    assert counted(lambda: harness.start("pipelined", 600, caller=worker)) == 600
    assert counted(lambda: worker.process.spawn(worker.client.put_many({"a": 1, "b": 2}))) == 2
    harness.machines[0].node._quota.operations = 1_000
    assert counted(lambda: worker.process.spawn(worker.client.get_many(["a", "b", "c"]))) == 3


def test_forwarded_operations_are_counted_as_exempt(exempt):
    harness = BurstHarness()
    caller = harness.another_caller(balanced=True)
    exempt.clear()
    caller.process.spawn(caller.client.put_many({f"key:{n}": n for n in range(60)}))
    harness.pass_time(1)
    assert 0 < sum(exempt) < 60


@pytest.mark.parametrize("method", ["submit", "submit_together"])
def test_the_operations_of_http_are_counted_as_exempt(exempt, method):
    harness = BurstHarness(nodes=1)
    (machine,) = harness.machines
    request = harness.db._core.replica_read("", [b"key"], size_bytes=0).frame

    async def submit():
        await getattr(machine.node, method)(request)

    exempt.clear()
    machine.process.spawn(submit())
    harness.pass_time(0.1)
    assert exempt == [1]


def large_batch(db, number):
    return db.put_many({f"{number}:{n}": n for n in range(20)})


def large_value(db, number):
    return db.put(str(number), bytes(20_000))


@pytest.mark.parametrize("large", [large_batch, large_value])
@pytest.mark.parametrize("keys", [1, 2])
def test_small_calls_do_not_wait_behind_the_refused_large_ones_of_their_client(
    monkeypatch, large, keys
):
    monkeypatch.setattr(request_sizes, "SMALL_OPERATIONS", 4)
    monkeypatch.setattr(admission, "SMALL_OPERATIONS", 4)
    monkeypatch.setattr(admission, "OPERATIONS_MAX", 8)
    monkeypatch.setattr(admission, "BYTES_MAX", 20_000)
    harness = BurstHarness(nodes=1)
    harness.set_sync_time(0.1)
    for number in range(30):
        harness.caller.process.spawn(large(harness.db, number))
        harness.pass_time(0.001)
    harness.pass_time(0.03)
    begun = harness.universe.now
    harness.call(harness.db.put_many(dict.fromkeys(["a", "b"][:keys], 1)))
    assert harness.universe.now - begun < 0.25


def test_single_calls_do_not_wait_behind_the_refused_batches_of_their_client(monkeypatch):
    def refuse_batches(_, connection, frames, now):
        refused = [frame for frame in frames if len(getattr(frame, "ops", ())) > 1]
        return [frame for frame in frames if frame not in refused], refused

    harness = BurstHarness(nodes=1)
    monkeypatch.setattr(Quota, "split", refuse_batches)
    monkeypatch.setattr(Quota, "end_round", lambda *_: True)
    harness.machines[0].node._quota.operations = 2
    for _ in range(30):
        harness.caller.process.spawn(harness.db.put_many({"a": 1, "b": 2}))
    harness.pass_time(0.2)
    assert harness.finish(harness.start("single", 1, timeout=1)).longest_s < 0.05
