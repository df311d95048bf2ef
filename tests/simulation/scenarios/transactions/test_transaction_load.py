"""Transactions across slots keep their pace under overload and contention. Times are virtual."""

import asyncio
from collections import Counter
from functools import partial
from itertools import cycle
from random import Random
from statistics import median

import pytest

from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.transactions.participant import Participant
from kvstore.cluster.transactions.transactions import Transactions
from kvstore.errors import Unavailable
from kvstore.wire.frames import LENGTH_BYTES
from kvstore.wire.node_protocol import Gossip
from kvstore.wire.protocol import tag_of
from tests.simulation.planted.transactions import wrap
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.runtime.disk import Disk, DiskCommit
from tests.simulation.runtime.held_steps import TransactingCluster
from tests.simulation.runtime.network import Transport

pytestmark = pytest.mark.long

DEFAULT_TIMEOUT_S = 5
INTENT_S = 0.0015
"""The CPU time of an intent on its primary, on a machine five times as slow as a real one."""


def transacting(slot_count=256, delay_seconds=0.0002):
    cluster = CalmCluster(slot_count, delay_seconds=delay_seconds)
    cluster.pass_time(1)
    cluster.call(cluster.caller.client.batch({f"first:{n}": 0 for n in range(8)}))
    return cluster


@pytest.fixture
def intents(monkeypatch):
    """Make each intent cost virtual CPU time, and list the intents."""
    prepare, prepared = Participant.prepare, []

    def slowly(self, locks, lock):
        asyncio.get_running_loop().busy_s += INTENT_S
        prepared.append(lock)
        prepare(self, locks, lock)

    monkeypatch.setattr(Participant, "prepare", slowly)
    return prepared


class Bystanders:
    """Clients that each repeat one call, and note how long it takes. No call may fail."""

    def __init__(self, cluster, calls, pause_s=0.0):
        self._cluster, self._pause_s, self._is_stopping = cluster, pause_s, False
        self._seconds, self._tasks = [], []
        for number, call in enumerate(calls):
            caller = cluster.another_caller(10 + number)
            self._tasks.append(caller.process.spawn(self._repeat(call, caller.client)))
        cluster.pass_time(0.3)

    async def _repeat(self, call, db):
        while not self._is_stopping:
            begun = self._cluster.universe.now
            await call(db)
            self._seconds.append(self._cluster.universe.now - begun)
            await asyncio.sleep(self._pause_s)

    def stop(self):
        """Return the duration of each call."""
        self._is_stopping = True
        universe = self._cluster.universe
        assert universe.run(universe.now + 60, lambda: all(task.done() for task in self._tasks))
        for task in self._tasks:
            task.result()
        return self._seconds


# -- overload ----------------------------------------------------------------------------------


async def burst(db, batches, keys, timeout):
    calls = (
        db.batch({f"{batch}:{n}": n for n in range(keys)}, timeout=timeout)
        for batch in range(batches)
    )
    return await asyncio.gather(*calls, return_exceptions=True)


@pytest.mark.parametrize(
    ("batches", "keys"), [(200, 20), pytest.param(1_000, 50, marks=pytest.mark.longest)]
)
def test_a_burst_wastes_little_work_and_others_are_served(batches, keys, intents):
    cluster = transacting()
    calls = [
        lambda db: db.get("other"),
        lambda db: db.put("other", 1),
        lambda db: db.batch({"left": 1, "right": 2}),
    ]
    others = Bystanders(cluster, calls, pause_s=0.1)
    needed_s = batches * keys * INTENT_S / len(cluster.machines)
    outcomes = cluster.call(burst(cluster.caller.client, batches, keys, timeout=2 * needed_s))
    assert [each for each in outcomes if isinstance(each, Exception)] == []
    assert len(intents) < 1.3 * batches * keys
    assert max(others.stop()) < 1.5


@pytest.mark.parametrize(("batches", "timeout"), [(120, 1.0), (65, 0.5)])
def test_a_burst_may_use_most_of_a_short_timeout(batches, timeout, intents):
    cluster = transacting()
    outcomes = cluster.call(burst(cluster.caller.client, batches, 10, timeout))
    assert [each for each in outcomes if isinstance(each, Exception)] == []


def test_the_excess_of_a_burst_writes_nothing_and_is_told_why(intents):
    cluster = transacting()
    db = cluster.caller.client
    outcomes = cluster.call(burst(db, 300, 20, timeout=1.5))
    refused = [n for n, each in enumerate(outcomes) if isinstance(each, Unavailable)]
    assert sum(not isinstance(each, Exception) for each in outcomes) > 75
    assert sum("more transactions than it can" in str(outcomes[n]) for n in refused) > 100
    assert not any(cluster.call(db.get_many([f"{n}:1" for n in refused])).values())


def test_slow_disks_do_not_leave_a_burst_waiting_at_idle_nodes(monkeypatch):
    monkeypatch.setattr(Disk, "next_sync_seconds", lambda self: 0.1)
    cluster = transacting()
    outcomes = cluster.call(burst(cluster.caller.client, 60, 50, timeout=1.5))
    assert [each for each in outcomes if isinstance(each, Exception)] == []


# -- contention --------------------------------------------------------------------------------

PRICES = {f"price:{n}": n for n in range(300)}


def writer_of(choose_keys):
    return lambda db: db.batch(dict.fromkeys(choose_keys(), 0), timeout=DEFAULT_TIMEOUT_S)


@pytest.mark.parametrize(
    ("writers", "keys", "are_fixed"),
    [(3, 2, True), (12, 3, False), pytest.param(3, 40, False, marks=pytest.mark.longest)],
)
def test_a_large_batch_among_small_ones_needs_few_round_trips(writers, keys, are_fixed):
    cluster = transacting(delay_seconds=0.01)
    rng = Random(1)
    calls = [
        writer_of(lambda n=n: (Random(n) if are_fixed else rng).sample(list(PRICES), keys))
        for n in range(writers)
    ]
    others = Bystanders(cluster, [*calls, lambda db: db.get(rng.choice(list(PRICES)))])
    for _ in range(3):
        cluster.call(cluster.caller.client.batch(PRICES, timeout=2))
        cluster.pass_time(0.2)
    assert max(others.stop()) < 2


def test_steady_large_batches_starve_neither_each_other_nor_small_ones():
    """No call may time out in any run. The slowest call of a single run varies widely."""
    keys = list(PRICES)[:30]
    sizes = (30, 30, 20, 4, 3, 2)

    def slowest_call_s(delay_seconds):
        cluster = transacting(delay_seconds=delay_seconds)
        others = Bystanders(cluster, [writer_of(lambda n=n: keys[:n]) for n in sizes])
        cluster.pass_time(DEFAULT_TIMEOUT_S)
        return max(others.stop())

    assert median(map(slowest_call_s, (0.01, 0.011, 0.012))) < 4


@pytest.mark.parametrize(("batches", "keys"), [(40, 30), (800, 1)])
def test_batches_that_wait_for_a_hot_key_do_not_hold_up_other_batches(batches, keys):
    cluster = transacting(delay_seconds=0.01)
    db = cluster.caller.client

    async def beside_waiting_batches():
        writes = ({"hot": 0} | {f"{b}:{n}": 0 for n in range(keys)} for b in range(batches))
        waiting = asyncio.gather(*map(db.batch, writes), return_exceptions=True)
        await asyncio.sleep(0.3)
        await asyncio.gather(*(db.batch({f"a{n}": 0, f"b{n}": 0}, timeout=0.3) for n in range(9)))
        assert not waiting.done()

    cluster.call(beside_waiting_batches())


@pytest.mark.parametrize(("keys", "intents_per_key"), [(10, 4), (30, 1.5)])
def test_a_burst_on_a_hot_key_commits_with_bounded_work(keys, intents_per_key, intents):
    cluster = transacting()
    db = cluster.caller.client
    batches = [{"hot0": 0} | {f"{b}:{n}": 0 for n in range(keys)} for b in range(1_800 // keys)]

    async def contend():
        await asyncio.gather(*map(db.batch, batches))

    cluster.call(contend())
    assert len(intents) < intents_per_key * sum(map(len, batches))


@pytest.mark.parametrize("clients", [40, pytest.param(200, marks=pytest.mark.longest)])
def test_a_crowd_at_one_counter_waits_cheaply_and_gets_succeed(clients, monkeypatch):
    cluster = transacting(slot_count=32, delay_seconds=0.002)
    counter = max(map(str, range(200)), key=lambda key: slot_of(key.encode(), 32))
    callers = [cluster.another_caller(100 + number) for number in range(clients)]
    reader = Bystanders(cluster, [lambda db: db.get(counter)], pause_s=0.1)
    votes, locks = 300, []

    @wrap(monkeypatch, Participant, "on_lock")
    def _(on_lock, *arguments):
        locks.append(1)
        on_lock(*arguments)

    async def vote(number, tx):
        tx.put(f"vote:{number}", True)
        tx.incr(counter)

    tasks = [
        caller.process.spawn(caller.client.transact(partial(vote, number)))
        for number, caller in zip(range(votes), cycle(callers))
    ]
    while not all(task.done() for task in tasks):
        cluster.pass_time(0.5)
    assert [task.result() for task in tasks] == [None] * votes
    assert max(reader.stop()) < 0.5
    assert len(locks) < 3 * votes
    assert cluster.call(cluster.caller.client.get(counter)) == votes


def test_the_excess_of_one_client_at_a_counter_has_a_known_outcome():
    cluster = transacting(slot_count=32, delay_seconds=0.001)
    db = cluster.caller.client

    async def vote(number, tx):
        tx.put(f"vote:{number}", True)
        tx.incr("hot")

    async def vote_all():
        calls = (db.transact(partial(vote, n), timeout=1) for n in range(1_000))
        return await asyncio.gather(*calls, return_exceptions=True)

    errors = [each for each in cluster.call(vote_all()) if each is not None]
    assert [each for each in errors if not isinstance(each, Unavailable)] == []
    assert cluster.call(db.get("hot")) == 1_000 - len(errors) > 50


def test_commits_that_wait_for_a_lost_slot_do_not_block_their_counter():
    cluster = CalmCluster(16, nodes=5)
    db, keys = cluster.caller.client, [f"key{number}" for number in range(20)]
    cluster.call(db.batch(dict.fromkeys(keys, 0)))
    for machine in cluster.machines[3:]:
        machine.crash(silently=False)
    cluster.pass_time(5)

    async def vote(key, counter, tx):
        tx.put(key, 1)
        tx.incr(counter)

    async def vote_in_outage():
        found = await asyncio.gather(*(db.get(k, timeout=1) for k in keys), return_exceptions=True)
        counter, healthy, *others = [k for k, value in zip(keys, found, strict=True) if value == 0]
        lost = min({*keys} - {counter, healthy, *others})
        calls = [db.transact(partial(vote, lost, counter), timeout=2) for _ in range(70)]
        calls.append(db.transact(partial(vote, healthy, counter), timeout=1))
        return await asyncio.gather(*calls, return_exceptions=True)

    *errors, result = cluster.call(vote_in_outage())
    assert result is None
    assert all(errors)


def test_a_batch_whose_home_key_is_hot_too_keeps_its_place():
    cluster = transacting(slot_count=8, delay_seconds=0.002)
    *own_keys, high = sorted(map(str, range(100)), key=lambda key: slot_of(key.encode(), 8))
    low = own_keys[70]
    calls = [writer_of(lambda key=key: (key, low, high)) for key in own_keys[:30]]
    others = Bystanders(cluster, calls)
    cluster.call(cluster.caller.client.batch({low: 1, high: 1}, timeout=DEFAULT_TIMEOUT_S))
    others.stop()


def test_batches_that_time_out_at_a_hot_key_blame_no_node():
    cluster = transacting(delay_seconds=0.01)
    db = cluster.caller.client

    async def contend():
        calls = (db.batch({"hot": 0, f"a{n}": 0, f"b{n}": 0}, timeout=2) for n in range(100))
        return await asyncio.gather(*calls, return_exceptions=True)

    errors = [str(each) for each in cluster.call(contend()) if isinstance(each, Exception)]
    assert errors
    others = [each for each in errors if "transaction" not in each]
    assert len(others) <= 1, "only the holder of the key can be in its commit at the deadline"


# -- cost --------------------------------------------------------------------------------------


def test_a_transfer_needs_few_sends_and_syncs(monkeypatch):
    """Of the client and all nodes, without gossip, among as many accounts as the benchmark has."""
    cluster = transacting()
    cluster.pass_time(10)  # nodes that have just started also sync without requests
    db, rng = cluster.caller.client, Random(1)
    accounts = [f"account:{n}" for n in range(10_000)]
    cluster.call(db.put_many(dict.fromkeys(accounts, 100)))
    counts, transfers = Counter(), 400

    @wrap(monkeypatch, Transport, "write")
    def _(write, transport, data):
        counts["sends"] += data[LENGTH_BYTES + 1] != tag_of(Gossip)
        write(transport, data)

    @wrap(monkeypatch, DiskCommit, "_begin_sync")
    def _(begin_sync, commit):
        counts["syncs"] += 1
        begin_sync(commit)

    async def transfer(tx):
        payer, payee = rng.sample(accounts, 2)
        tx.put(payer, await tx.get(payer) - 1)
        tx.put(payee, await tx.get(payee) + 1)

    for _ in range(2):  # in the first round, the client learns the positions of the slots
        counts.clear()
        for _ in range(transfers):
            cluster.call(db.transact(transfer))
    assert 10 < counts["sends"] / transfers <= 22
    assert 4 < counts["syncs"] / transfers <= 6.6


@pytest.fixture
def deferring(monkeypatch):
    """A cluster in which a participant has been told of a commit, and has not stored it yet."""
    cluster = TransactingCluster(monkeypatch)
    cluster.call(cluster.write_both(1))
    cluster.run_until(lambda: cluster.participant.node.table.transactions.deferred.steps)
    return cluster


@pytest.mark.parametrize(
    "call",
    [
        lambda c: c.db.get(c.participant_key),
        lambda c: c.db.put(c.participant_key, 2),
        lambda c: c.db.count("key"),
        lambda c: c.write_both(2),
    ],
    ids=["get", "put", "count", "batch"],
)
def test_no_call_waits_for_the_timer_of_a_deferred_finish(deferring, call, monkeypatch):
    monkeypatch.setattr(Transactions, "tick", lambda self: None)
    task = deferring.caller.process.spawn(call(deferring))
    deferring.run_until(task.done, seconds=0.02)
    task.result()


def test_the_timer_ends_a_deferral(deferring):
    deferring.run_until(lambda: not deferring.is_locked, seconds=0.06)


def test_a_new_watch_does_not_report_an_earlier_transaction(deferring, monkeypatch):
    monkeypatch.setattr(Transactions, "tick", lambda self: None)

    async def first_change():
        async with deferring.db.watch("key") as watch:
            await deferring.db.put(deferring.participant_key, 2)
            return (await anext(watch)).value

    assert deferring.call(first_change()) == 2
