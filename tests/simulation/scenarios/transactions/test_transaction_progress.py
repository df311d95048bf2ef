"""Transactions across slots end, and release their locks. All times are virtual."""

import asyncio
from contextlib import suppress
from functools import partial
from random import Random

import pytest

from kvstore.cluster.limits import LOCK_WAIT_MS_MAX
from kvstore.cluster.replication.steps import Finish, Finished, Lock, Pause, Resume, Vote
from kvstore.errors import KVError, Overloaded
from kvstore.node.ports.peers import UNACKNOWLEDGED_MS_MAX
from tests.simulation.runtime.held_steps import TransactingCluster

pytestmark = pytest.mark.long

BALANCE = 100
LOCK_WAIT_S = LOCK_WAIT_MS_MAX / 1_000


@pytest.fixture
def cluster(monkeypatch):
    return TransactingCluster(monkeypatch)


def open_accounts(cluster, count, tag=""):
    accounts = [f"{tag}account:{number}" for number in range(count)]
    cluster.call(cluster.db.put_many(dict.fromkeys(accounts, BALANCE)))
    return accounts


async def transfer(source, target, tx):
    balances = await tx.get_many([source, target])
    tx.put(source, balances[source] - 1)
    tx.put(target, balances[target] + 1)


async def total(accounts, tx):
    return sum((await tx.get_many(accounts)).values())


class SteadyWriters:
    """Clients that never rest: some transfer money, and one rewrites accounts with plain puts."""

    def __init__(self, cluster, accounts, transferring=3):
        self.done = [0] * (transferring + 1)
        self._cluster, self._accounts, self._is_stopping = cluster, accounts, False
        callers = [cluster.another_caller(10 + number) for number in range(transferring + 1)]
        self._tasks = [c.process.spawn(self._run(c.client, n)) for n, c in enumerate(callers)]
        self.wait_for_each()

    async def _run(self, db, number):
        rng = Random(number)
        while not self._is_stopping:
            source, target = rng.sample(self._accounts, 2)
            if number:
                await db.transact(partial(transfer, source, target))
            else:
                await db.update(source, lambda balance: balance)
            self.done[number] += 1

    def wait_for_each(self):
        """Run until each of them has written twice more."""
        goals = [done + 2 for done in self.done]
        self._cluster.run_until(lambda: all(map(int.__ge__, self.done, goals)), seconds=2)

    def stop(self):
        self._is_stopping = True
        self._cluster.run_until(lambda: all(task.done() for task in self._tasks))
        for task in self._tasks:
            task.result()


@pytest.mark.parametrize(
    ("count", "absent", "audits"),
    [
        (100, 0, 1),
        (100, 1, 2),
        pytest.param(1_000, 0, 2, marks=pytest.mark.longest),
        pytest.param(999, 1, 1, marks=pytest.mark.longest),
    ],
)
def test_audits_end_beside_steady_writers_and_these_go_on(count, absent, audits, monkeypatch):
    cluster = TransactingCluster(monkeypatch, slot_count=64)
    accounts = open_accounts(cluster, count)
    writers = SteadyWriters(cluster, accounts)
    audit = partial(total, accounts + ["closed account"] * absent)
    auditors = [cluster.another_caller(30 + number) for number in range(audits)]
    tasks = [each.process.spawn(each.client.transact(audit)) for each in auditors]
    cluster.run_until(lambda: all(task.done() for task in tasks), seconds=LOCK_WAIT_S)
    assert [task.result() for task in tasks] == [count * BALANCE] * audits
    writers.wait_for_each()
    writers.stop()


@pytest.mark.parametrize("is_shuffled", [False, True])
@pytest.mark.parametrize("tag", ["", "{bank}"])
def test_a_loop_of_gets_ends_beside_steady_writers(cluster, tag, is_shuffled):
    accounts, runs = open_accounts(cluster, 12, tag), []
    writers = SteadyWriters(cluster, accounts, transferring=1)

    async def add_up(tx):
        runs.append(1)
        assert len(runs) <= 25
        keys = Random(len(runs)).sample(accounts, 12) if is_shuffled else accounts
        return sum([await asyncio.sleep(0.01) or await tx.get(key) for key in keys])

    assert cluster.call(cluster.db.transact(add_up)) == 12 * BALANCE
    writers.stop()


def test_gets_after_a_scan_end_beside_steady_writers_and_agree_with_it(cluster):
    accounts, runs = open_accounts(cluster, 12), []
    writers, other = SteadyWriters(cluster, accounts, transferring=1), cluster.another_caller()

    async def add_up(tx):
        runs.append(1)
        assert len(runs) <= 25
        index = await tx.scan("{index}:")
        if len(runs) == 3:  # the first run with a prefetch
            other.process.spawn(other.client.batch({"{index}:new": 1, "size": 1}))
            await asyncio.sleep(0.2)
        assert len(index) == (await tx.get("size") or 0)
        return sum([await asyncio.sleep(0.01) or await tx.get(key) for key in accounts])

    assert cluster.call(cluster.db.transact(add_up)) == 12 * BALANCE
    writers.stop()


@pytest.mark.parametrize("tag", ["", "{t}"])
class TestFourthRun:
    """Three runs fail at the keys `a` and `b`. The fourth gets `a`, and then `b` changes to 4."""

    def run(self, cluster, tag, rest):
        other, runs = cluster.another_caller(), []
        self.a, self.b, self.c = (tag + cluster.key_in(slot) for slot in range(3))

        async def function(tx):
            runs.append(1)
            await tx.get(self.a)
            keys = [self.a, self.b] if len(runs) < 4 else [self.b, self.c]
            if len(runs) <= 4:
                other.process.spawn(other.client.batch(dict.fromkeys(keys, len(runs))))
                await asyncio.sleep(0.2)
            return await (tx.get(self.b) if len(runs) < 4 else rest(tx))

        return cluster.call(cluster.db.transact(function)), len(runs)

    def test_reads_from_its_snapshot(self, cluster, tag):
        assert self.run(cluster, tag, lambda tx: tx.get(self.b)) == (3, 4)

    def test_an_unused_key_is_no_condition(self, cluster, tag):
        async def rest(tx):
            tx.put(self.a, 0)

        assert self.run(cluster, tag, rest) == (None, 4)

    def test_a_used_key_is_a_condition(self, cluster, tag):
        async def rest(tx):
            tx.put(self.a, await tx.get(self.b))

        assert self.run(cluster, tag, rest) == (None, 5)

    @pytest.mark.parametrize("read", ["get", "scan"])
    def test_a_moved_snapshot_has_no_old_record(self, cluster, tag, read):
        async def rest(tx):
            await getattr(tx, read)(self.c)
            return await tx.get(self.b)

        assert self.run(cluster, tag, rest) == (4, 4)

    def test_sees_its_write_through_the_client(self, cluster, tag):
        async def rest(tx):
            with tx.outside():
                await cluster.db.put(self.b, 7)
            return await tx.get(self.b)

        assert self.run(cluster, tag, rest) == (7, 4)


@pytest.mark.parametrize(("days", "seconds_max"), [(40, 0.02), (20, 0.05)])
def test_scans_of_separate_ranges_commit_together(cluster, days, seconds_max):
    async def book(number, tx):
        day = f"{{room}}:{number % days:02}"
        if not await tx.scan("{room}:", start=day, stop=day + "~"):
            tx.put(f"{day}:{number}", True)

    tasks = [cluster.caller.process.spawn(cluster.db.transact(partial(book, n))) for n in range(40)]
    cluster.run_until(lambda: all(task.done() for task in tasks), seconds_max)
    assert cluster.call(cluster.db.count("{room}:")) == days


def test_a_conflict_in_one_range_does_not_delay_other_ranges(cluster):
    other = cluster.another_caller()

    async def book(number, tx):
        day = f"{{room}}:{number:02}"
        if not await tx.scan("{room}:", start=day, stop=day + "~") and number == 99:
            other.process.spawn(other.client.put(f"{day}:bob", True))
            await asyncio.sleep(0.1)
        tx.put(f"{day}:ada", True)

    cluster.call(cluster.db.transact(partial(book, 99)))
    tasks = [cluster.caller.process.spawn(cluster.db.transact(partial(book, n))) for n in range(40)]
    cluster.run_until(lambda: all(task.done() for task in tasks), seconds=0.02)
    assert cluster.call(cluster.db.count("{room}:")) == 42


def test_callers_that_take_the_first_key_of_a_range_take_turns(cluster):
    async def take(tx):
        for key, _ in await tx.scan("{jobs}:", limit=1):
            tx.delete(key)
            return True
        return False

    async def work():
        taken = 0
        while await cluster.db.transact(take):
            taken += 1
        return taken

    cluster.call(cluster.db.put_many({f"{{jobs}}:{n}": n for n in range(80)}))
    tasks = [cluster.caller.process.spawn(work()) for _ in range(8)]
    cluster.run_until(lambda: all(task.done() for task in tasks))
    assert min(task.result() for task in tasks) >= 9


def test_writers_go_on_although_the_end_of_a_pause_is_lost(cluster):
    accounts = open_accounts(cluster, 20)
    writers = SteadyWriters(cluster, accounts)
    cluster.keep_back(Resume)
    assert cluster.call(cluster.db.transact(partial(total, accounts))) == 20 * BALANCE
    assert cluster.kept, "the audit has needed a pause"
    cluster.lose()
    writers.wait_for_each()
    writers.stop()


def test_an_audit_is_right_although_every_pause_is_lost(cluster):
    accounts, totals = open_accounts(cluster, 20), []
    writers = SteadyWriters(cluster, accounts)
    cluster.keep_back(Pause)

    async def audit():
        while len(cluster.kept) < 5 * cluster.slot_count:
            with suppress(KVError):
                totals.append(await cluster.db.transact(partial(total, accounts), timeout=0.1))

    cluster.call(audit())
    writers.stop()
    assert set(totals) <= {20 * BALANCE}


def test_eight_clients_on_three_accounts_all_commit(cluster):
    accounts = [cluster.key_in(slot) for slot in range(3)]
    cluster.call(cluster.db.put_many(dict.fromkeys(accounts, BALANCE)))
    writers = SteadyWriters(cluster, accounts, transferring=8)
    writers.stop()
    assert cluster.call(cluster.db.transact(partial(total, accounts))) == 3 * BALANCE


def test_batches_of_one_client_for_the_same_keys_need_no_timer(cluster):
    """No vote waits in a message for another one that waits for a lock."""

    async def write_all():
        await asyncio.gather(*map(cluster.write_both, range(8)))

    task = cluster.caller.process.spawn(write_all())
    cluster.run_until(task.done, seconds=0.1)
    task.result()


@pytest.mark.parametrize("step", [Lock, Vote, Finish, Finished])
def test_a_dead_client_holds_no_lock(cluster, step):
    doomed = cluster.another_caller()
    task = cluster.begin_until(step, 1, doomed)
    doomed.process.kill()
    cluster.network.host_died(doomed.process, silently=True)
    cluster.release()
    cluster.pass_time(0.07)  # the commit, and one timer for a deferred `Finish`
    assert not cluster.is_locked
    found = cluster.call(cluster.db.get_many([cluster.home_key, cluster.participant_key]))
    assert len({*found.values()}) == 1
    doomed.process.run_within(task.get_coro().close)


@pytest.mark.parametrize("silently", [False, True])
@pytest.mark.parametrize("step", [Vote, Finish])
def test_a_dead_home_blocks_a_key_for_the_failover_and_one_inquiry(cluster, step, silently):
    task = cluster.begin_until(step, 1)
    cluster.home.crash(silently=silently)
    cluster.lose()
    assert cluster.is_locked
    cluster.run_until(lambda: cluster.primary_of(0) is not None)
    cluster.run_until(lambda: not cluster.is_locked, seconds=0.15)  # 0.1 s and one timer
    cluster.run_until(task.done)
    task.result()
    assert cluster.call(cluster.db.get(cluster.participant_key)) == 1


@pytest.mark.parametrize("unnoticed_ms", [0, UNACKNOWLEDGED_MS_MAX])
@pytest.mark.parametrize("step", [Vote, Finish])
def test_a_lock_is_released_although_the_two_primaries_lose_their_link(cluster, step, unnoticed_ms):
    task = cluster.begin_until(step, 1)
    hosts = cluster.home.host, cluster.participant.host
    cluster.network.cut([hosts, hosts[::-1]])
    cluster.release()
    cluster.pass_time(unnoticed_ms / 1_000)
    cluster.network.part(*hosts)  # the simulated TCP has no timeout of its own
    cluster.run_until(lambda: not cluster.is_locked, seconds=0.25)
    cluster.network.heal()  # without the link, a new attempt is refused
    cluster.run_until(task.done)
    task.result()
    assert cluster.call(cluster.db.get(cluster.participant_key)) == 1


def test_a_node_that_admits_no_request_still_releases_locks(cluster):
    cluster.begin_until(Finish, 1)
    for machine in cluster.machines:
        machine.node.admission.requests += 1_000_000
    with pytest.raises(Overloaded):
        cluster.call(cluster.db.put(cluster.home_key, 2, timeout=0.2))
    assert cluster.is_locked
    cluster.release()
    cluster.run_until(lambda: not cluster.is_locked, seconds=0.01)
