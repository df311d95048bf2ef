"""Jobs that are queued by a transaction, typed jobs, and writes that need a lock."""

import asyncio
import pickle
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from itertools import pairwise

import pytest

import kvstore
from kvstore import BadRequest, WrongType, recipes
from kvstore.cluster.records import version_numbers
from kvstore.recipes.sync.hold import Hold
from kvstore.values.codec import version_from_text
from tests.support.waiting import wait_for

TTL = 3_600
"""Nothing expires or is renewed during a test."""


@dataclass
class Receipt:
    to: str


@pytest.fixture
def db(tmp_path):
    with kvstore.open(tmp_path, durability="os", timeout=60) as db:
        yield db


def test_a_job_exists_only_if_its_transaction_commits(db):
    def pay(tx):
        balance = tx.get("balance")
        queue.put(balance, tx=tx)
        queue.put("later", tx=tx, delay=TTL)
        with tx.outside():
            assert queue.waiting() == 0
        if balance == 0:
            raise KeyError
        if balance == 1:
            with tx.outside():
                db.put("balance", 2)  # so the function runs again

    queue = recipes.queue(db, "receipts")
    db.put("balance", 0)
    with suppress(KeyError):
        db.transact(pay)
    db.put("balance", 1)
    db.transact(pay)
    with queue.take(timeout=0) as job:
        assert job.value == 2
    with pytest.raises(recipes.NotAcquired):
        queue.take(timeout=0)
    assert queue.waiting() == 1


def test_a_waiting_worker_gets_a_job_that_commits_after_later_ones(db):
    def work():
        for _ in range(2):
            with queue.take(timeout=60) as job:
                done.append(job.value)

    def pay(tx):
        tx.put("balance", 1)
        queue.put("first", tx=tx)
        with tx.outside():
            queue.put("second")
            wait_for(lambda: done and db.count("queue:{receipts}:idle-place:"), "the worker waits")

    queue, done = recipes.queue(db, "receipts"), []
    with ThreadPoolExecutor(1) as pool:
        worker = pool.submit(work)
        db.transact(pay)
        worker.result()
    assert done == ["second", "first"]


def drain(queue):
    values = []
    with suppress(recipes.NotAcquired):
        while True:
            with queue.take(timeout=0) as job:
                values.append(job.value)
    return values


def test_the_writes_of_a_transaction_do_not_grow_with_its_jobs(db):
    def add(tx):
        for number in range(100):
            for queue in queues:
                queue.put(number, tx=tx, delay=TTL * (number % 2))

    queues = [recipes.queue(db, name) for name in ("mail", "sms")]
    db.transact(add)
    # The last part of a version counts the writes of the key's slot.
    writes = [version_numbers(version_from_text(db.put(f"{q.prefix}x", 0)))[2] for q in queues]
    assert max(writes) < 10
    for queue in queues:
        jobs = dict(db.scan(f"{queue.prefix}job:"))
        assert list(jobs.values()) == list(range(100))
        assert max(jobs) == f"{queue.prefix}job:{db.get(f'{queue.prefix}last'):020}"
        delayed = [key.replace(":taken:", ":job:") for key, _ in db.scan(f"{queue.prefix}taken:")]
        assert [jobs[key] for key in delayed] == list(range(1, 100, 2))


def test_a_job_comes_after_those_that_were_committed_before_its_put(db):
    def add(tx):
        queue.put("first", tx=tx)
        with tx.outside():
            queue.put("other 1")
        queue.put("second", tx=tx)
        with tx.outside():
            queue.put("other 2")
        queue.put("third", tx=tx)

    queue = recipes.queue(db, "q")
    db.transact(add)
    queue.put("last")
    assert drain(queue) == ["first", "other 1", "other 2", "second", "third", "last"]


def test_later_jobs_follow_retries_and_nested_transactions(db):
    def add_nested(tx, value):
        queue.put(value, tx=tx)
        if value == "rolled back":
            raise KeyError

    def add(tx):
        run = tx.get("run", 1)
        for value in "rolled back", f"nested {run}", "rolled back":
            with suppress(KeyError):
                db.transact(partial(add_nested, value=value), tx=tx)
        queue.put(f"own {run}", tx=tx)
        assert [value for _, value in tx.scan(f"{queue.prefix}job:")] == [
            f"nested {run}",
            f"own {run}",
        ]
        if run == 1:
            with tx.outside():
                db.put("run", 2)

    queue = recipes.queue(db, "q")
    db.transact(add)
    assert drain(queue) == ["nested 2", "own 2"]


def test_nothing_commits_if_a_later_job_gets_no_number(db):
    db.put("queue:{broken}:last", "text")
    queues = [recipes.queue(db, name) for name in ("good", "broken")]
    with pytest.raises(WrongType, match="broken"):
        db.transact(lambda tx: [queue.put(1, tx=tx) for queue in queues])
    assert [queue.waiting() for queue in queues] == [0, 0]


def test_later_jobs_have_random_steps_so_that_a_restored_counter_overwrites_none(db):
    queue = recipes.queue(db, "q")
    db.transact(lambda tx: [queue.put(number, tx=tx) for number in range(20)])
    numbers = [int(key[-20:]) for key, _ in db.scan(f"{queue.prefix}job:")]
    assert len({after - before for before, after in pairwise(numbers)}) > 10


def test_tx_must_be_running_and_of_the_same_client(db, tmp_path):
    queue = recipes.queue(db, "receipts")
    with pytest.raises(BadRequest, match="is over"):
        queue.put(1, tx=db.transact(lambda tx: tx))
    with kvstore.open(tmp_path / "other") as other, pytest.raises(BadRequest, match="same client"):
        other.transact(lambda tx: queue.put(1, tx=tx))
    assert dict(db.scan()) == {}


def test_jobs_have_the_type_of_their_queue(db, caplog):
    queue = recipes.queue(db, "q", type=Receipt, attempts=1)
    with pytest.raises(WrongType, match="does not fit Receipt"):
        queue.put({"from": "ada"})
    recipes.queue(db, "q").put("of another program")
    queue.put(Receipt("bob"))
    with queue.take(timeout=0) as job:
        assert job.value == Receipt("bob")
    (failed,) = queue.failed()
    assert (failed.value, failed.error[:9]) == ("of another program", "WrongType")
    assert "does not fit Receipt" in caplog.text
    failed.retry()
    assert queue.waiting() == 1

    prices = recipes.queue(db, "prices", type=Decimal)
    db.transact(lambda tx: prices.put(Decimal("1.10"), tx=tx))
    with prices.take(timeout=0) as job:
        assert job.value == Decimal("1.10")


def test_a_pickled_queue_keeps_its_type():
    with kvstore.connect("kv://127.0.0.1:1") as unused:
        copy = pickle.loads(pickle.dumps(recipes.queue(unused, "q", type=Receipt)))
    with copy.client, pytest.raises(WrongType):
        copy.put(1)


async def test_with_asyncio(tmp_path):
    async def pay(tx):
        lock.check(tx=tx)
        tx.put("balance", 1)
        await queue.put(Receipt("bob"), tx=tx)

    async with kvstore.open_async(tmp_path, durability="os", timeout=60) as db:
        queue = recipes.queue(db, "receipts", type=Receipt)
        async with recipes.lock(db, "payments", ttl=TTL) as lock:
            await db.transact(pay)
        with pytest.raises(recipes.LeaseLost):
            await db.transact(pay)
        async with await queue.take(timeout=0) as job:
            assert (job.value, await queue.waiting()) == (Receipt("bob"), 1)


async def test_tasks_that_share_a_transaction_keep_the_order_of_their_jobs(tmp_path):
    async def add(tx):
        await asyncio.gather(*(queue.put(number, tx=tx) for number in range(5)))

    async with kvstore.open_async(tmp_path, durability="os", timeout=60) as db:
        queue = recipes.queue(db, "q")
        await db.transact(add)
        assert [value async for _, value in db.scan(f"{queue.prefix}job:")] == [0, 1, 2, 3, 4]


def held(db, kind):
    """Return a context manager that holds something, and the prefix of the key that it holds."""
    if kind == "job":
        recipes.queue(db, "q").put(1)
        return recipes.queue(db, "q", ttl=TTL).take(), "queue:{q}:taken:"
    if kind == "semaphore":
        return recipes.semaphore(db, "s", 1, ttl=TTL), "semaphore:"
    return recipes.lock(db, "l", ttl=TTL), "lock:"


@pytest.mark.parametrize("kind", ["lock", "semaphore", "job"])
def test_an_owner_that_does_not_know_of_its_loss_cannot_write(db, kind):
    def write(tx):
        db.transact(lambda inner: owner.check(tx=inner), tx=tx)
        tx.put("report", tx.get("report", 0) + 1)

    holding, prefix = held(db, kind)
    with holding as owner:
        db.transact(write)
        ((key, _),) = db.scan(prefix)
        for lose in (lambda: db.put(key, "the next owner"), lambda: db.delete(key)):
            lose()
            assert owner.is_held
            with pytest.raises(recipes.LeaseLost):
                db.transact(write)
    assert db.get("report") == 1


def test_a_renewal_is_no_loss(db, monkeypatch):
    def write(tx):
        runs.append(lock.check(tx=tx))
        with tx.outside():
            lock.change("while the function runs")
        tx.put("report", 1)

    def renew_during_first_commit(hold):
        monkeypatch.setattr(Hold, "expected_version", expected_version)
        version = expected_version(hold)
        Context().run(lock.change, "while the commit is on its way")
        return version

    runs, expected_version = [], Hold.expected_version
    monkeypatch.setattr(Hold, "expected_version", renew_during_first_commit)
    with recipes.lock(db, "l", ttl=TTL) as lock:
        db.transact(write)
    assert (len(runs), db.get("report")) == (2, 1)


def test_a_write_under_a_lock_does_not_wait_for_the_commit_of_an_outer_transaction(db):
    def create(lock, tx):
        lock.check(tx=tx)
        tx.put("report", 1)

    def outer(tx):
        if tx.get("report") is None:
            with tx.outside(), recipes.lock(db, "l", ttl=TTL) as lock:
                db.transact(lambda inner: create(lock, inner))
        tx.put("seen", True)

    db.transact(outer)
    assert db.get_many(["report", "seen"]) == {"report": 1, "seen": True}


def test_a_refused_call_changes_no_lock_or_job(db):
    queue = recipes.queue(db, "receipts", ttl=TTL)
    queue.put("only")
    with (
        recipes.lock(db, "l", ttl=TTL) as lock,
        recipes.semaphore(db, "s", 2, ttl=TTL) as semaphore,
        queue.take(timeout=0) as job,
    ):
        before = dict(db.scan_entries())
        for call in (
            lambda: queue.put("second"),
            lambda: queue.take(timeout=0),
            *(job.done, job.give_back, job.__enter__, lambda: job.fail("no")),
            *(lock.release, semaphore.release, lambda: lock.change("new")),
            recipes.lock(db, "other").acquire,
            recipes.semaphore(db, "other", 1).acquire,
            recipes.announce(db, "worker").__enter__,
            recipes.rate_limit(db, "calls", 1, 60).allow,
        ):
            with pytest.raises(BadRequest, match=r"with tx\.outside"):
                db.transact(lambda tx, call=call: call())
        assert dict(db.scan_entries()) == before
        assert (lock.is_held, semaphore.is_held, job.is_held) == (True, True, True)
    assert queue.waiting() == 0


def test_a_cached_function_runs_outside_but_is_invalidated_after_the_commit(db):
    @recipes.cached(db, ttl=TTL, name="price")
    def price():
        return db.incr("price")

    assert db.transact(lambda tx: (price(), price())) == (1, 1)
    # Before the commit, another caller would cache the old value again.
    with pytest.raises(BadRequest, match="before or after `transact`"):
        db.transact(lambda tx: price.invalidate())


async def test_background_work_that_began_in_a_failed_transaction_goes_on():
    async def begin(tx):
        await copy.__aenter__()
        with tx.outside():
            await lock.acquire()
        raise KeyError

    async with kvstore.open_async(":memory:") as db:
        changes = asyncio.Queue()

        async def on_change(key):
            changes.put_nowait(await db.get_entry(key))

        copy = recipes.live_copy(db, "setting:", on_change=on_change)
        lock = recipes.lock(db, "l", ttl=1.5)
        with suppress(KeyError):
            await db.transact(begin)
        async with db.watch(lock.key) as events:
            assert (await anext(events)).type == "put"  # a renewal
        await db.put("setting:a", 1)
        assert (await changes.get()).value == 1
        await lock.release()
        await copy.__aexit__()
