"""Transactions and other writes inside the function of a transaction."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context
from functools import partial

import pytest

import kvstore
from kvstore import BadRequest


@pytest.fixture(scope="module")
def opened(tmp_path_factory):
    with kvstore.open(tmp_path_factory.mktemp("store"), durability="os", timeout=60) as db:
        yield db


@pytest.fixture
def db(opened):
    opened.delete_prefix("{u}")
    opened.put("{u}money", 100)
    return opened


@pytest.fixture
async def adb(tmp_path):
    async with kvstore.open_async(tmp_path, durability="os", timeout=60) as db:
        await db.put("{u}money", 100)
        yield db


def fee(tx):
    tx.put("{u}money", left := tx.get("{u}money") - 1)
    return left


async def async_fee(tx):
    money = await tx.get("{u}money")
    await asyncio.sleep(0)
    tx.put("{u}money", money - 1)


def test_an_inner_transaction_on_a_read_key_is_committed_once_with_the_outer_one(db):
    results, rival_writes = [], [50]

    def order(tx):
        tx.get("{u}money")
        results.append((db.transact(fee), db.transact(fee), tx.get("{u}money")))
        assert db.transact(lambda inner: inner.get("{u}money")) == results[-1][-1]
        if rival_writes:
            assert Context().run(db.get, "{u}money") == 100
            Context().run(db.put, "{u}money", rival_writes.pop())

    db.transact(order)
    assert (results, db.get("{u}money")) == ([(99, 98, 98), (49, 48, 48)], 48)


def test_each_function_that_joins_implicitly_gets_one_warning(db, caplog):
    def charge(tx):
        fee(tx)

    def order(tx):
        tx.get("{u}money")
        db.transact(charge)
        assert ".charge (" in caplog.messages[0]
        db.transact(partial(charge))
        db.transact(lambda inner: fee(inner) + 1)
        db.transact(lambda inner: fee(inner) + 2)

    db.transact(order)
    db.transact(order)
    assert len(caplog.messages) == 3
    assert all(__file__ in message and "pass tx=" in message for message in caplog.messages)


def test_explicit_joins_and_separate_commits_get_no_warning(db, caplog):
    def charge(tx):
        fee(tx)

    db.transact(lambda tx: (tx.get("{u}money"), db.transact(charge, tx=tx)))
    db.transact(lambda _: db.transact(charge))
    assert (db.get("{u}money"), caplog.messages) == (98, [])


def test_joining_does_not_repeat_a_run_that_saw_the_right_values(db):
    runs = []
    db.transact(lambda tx: (tx.get("{u}money"), db.transact(lambda tx: runs.append(fee(tx)))))
    assert (runs, db.get("{u}money")) == ([99], 99)


def test_other_inner_transactions_commit_by_themselves_unless_they_get_tx(db):
    def fail(tx):
        tx.get("{u}money")
        db.transact(fee)
        db.transact(lambda inner: inner.put("{u}alone", 1))
        db.transact(lambda inner: inner.put("{other}alone", 1))
        db.transact(lambda inner: inner.put("{u}joined", 1), tx=tx)
        assert tx.get("{u}joined") == 1
        raise KeyError

    with pytest.raises(KeyError):
        db.transact(fail)
    assert dict(db.scan("{u}")) == {"{u}alone": 1, "{u}money": 100}
    assert db.get("{other}alone") == 1


@pytest.mark.parametrize("passes_tx", [False, True])
@pytest.mark.parametrize("error", [KeyError, KeyboardInterrupt])
def test_a_joined_function_that_raises_leaves_no_writes(db, passes_tx, error):
    def middle(tx):
        db.transact(fee, tx=tx if passes_tx else None)
        tx.put("{u}note", 1)
        raise error

    def order(tx):
        tx.put("{u}money", tx.get("{u}money") - 10, ttl=1_000)
        with suppress(error):
            db.transact(middle, tx=tx if passes_tx else None)
        db.transact(lambda tx: tx.put("{u}money", tx.get("{u}money") * 2, ttl="keep"))

    db.transact(order)
    assert dict(db.scan("{u}")) == {"{u}money": 180}
    assert db.get_entry("{u}money").expires_at


def test_the_reads_of_a_joined_function_that_raises_are_conditions(db):
    def check(tx):
        if not tx.get("{u}open"):
            db.put("{u}open", True)
            raise KeyError

    def order(tx):
        tx.put("{u}state", "closed")
        with suppress(KeyError):
            db.transact(check, tx=tx)
            tx.put("{u}state", "open")

    db.transact(order)
    assert db.get("{u}state") == "open"


def test_a_wrong_tx_is_refused(db, tmp_path):
    with pytest.raises(BadRequest, match="is over"):
        db.transact(fee, tx=db.transact(lambda tx: tx))
    with kvstore.open(tmp_path, durability="os", timeout=60) as other:
        with pytest.raises(BadRequest, match="same client"):
            other.transact(lambda tx: db.transact(fee, tx=tx))
        other.transact(lambda tx: (tx.get("{u}money"), db.transact(fee)))
        assert (other.get("{u}money"), db.get("{u}money")) == (None, 99)


def test_threads_that_get_tx_lose_no_update(db):
    with ThreadPoolExecutor(4) as pool:
        left = db.transact(lambda tx: list(pool.map(lambda _: db.transact(fee, tx=tx), range(8))))
    assert (sorted(left), db.get("{u}money")) == (list(range(92, 100)), 92)


async def test_tasks_that_join_lose_no_update(adb):
    async def order(tx):
        await tx.get("{u}money")
        await asyncio.gather(*(adb.transact(async_fee) for _ in range(5)))
        assert await asyncio.create_task(adb.get("{u}money"), context=Context()) == 100

    await adb.transact(order)
    assert await adb.get("{u}money") == 95


@pytest.mark.parametrize(
    ("begins_inside", "fails", "money"), [(True, False, 99), (True, True, 100), (False, True, 99)]
)
async def test_a_task_that_outlives_the_function(adb, begins_inside, fails, money):
    tasks, go_on = [], asyncio.Event()

    async def slow_fee(tx):
        await go_on.wait()
        await async_fee(tx)

    async def background():
        if not begins_inside:
            await go_on.wait()
        await adb.transact(slow_fee)

    async def order(tx):
        tasks.append(asyncio.create_task(background()))
        await tx.get("{u}money")
        await asyncio.sleep(0)
        if fails:
            raise KeyError

    with suppress(KeyError):
        await adb.transact(order)
    go_on.set()
    (error,) = await asyncio.gather(*tasks, return_exceptions=True)
    assert await adb.get("{u}money") == money
    assert ("that run has failed" in str(error)) == (money == 100)


@pytest.mark.parametrize(
    "take",
    [
        lambda db: db.incr("{u}money", -1),
        lambda db: db.put("{u}money", db.get("{u}money") - 1),
        lambda db: db.update("{u}money", lambda money: money - 1),
        lambda db: db.batch({"{u}money": db.get("{u}money") - 1}),
        lambda db: db.put_many({"{u}money": db.get("{u}money") - 1, "{u}other": 1}),
    ],
    ids=["incr", "put", "update", "batch", "put_many"],
)
def test_a_function_that_spoils_its_commit_twice_is_stopped(db, take):
    with pytest.raises(BadRequest, match=r"key '\{u\}money'.*twice, and those changes remain"):
        db.transact(lambda tx: (tx.get("{u}money"), take(db), tx.put("{u}order", 1)))
    assert (db.get("{u}money"), db.get("{u}order")) == (98, None)


def test_writes_that_spoil_each_key_at_most_once_are_allowed(db):
    missing = ["{u}a", "{u}b", "{u}c"]

    def order(tx):
        db.incr("{u}runs")
        tx.get_many(["{u}runs", "{u}lock", "{u}money", "{u}a", "{u}b", "{u}c"])
        with suppress(kvstore.VersionConflict):
            db.put("{u}money", 0, if_absent=True)
        db.batch({"{u}lock": 1}, if_version={"{u}money": db.get_entry("{u}money").version})
        db.delete("{u}lock")
        if missing:
            db.put(missing.pop(), 0)
        tx.put("{u}order", 1)

    db.transact(order)
    assert (db.get("{u}runs"), db.get("{u}order")) == (4, 1)


@pytest.mark.parametrize(
    "charge", [lambda db, tx: db.transact(fee, tx=tx), lambda db, tx: fee(tx)], ids=["join", "put"]
)
@pytest.mark.parametrize(("fails", "money"), [(False, 99), (True, 100)])
def test_the_outer_tx_in_a_joined_function_is_part_of_that_function(db, charge, fails, money):
    def order(tx):
        def middle(inner):
            if inner.get("{u}money") > 0:
                charge(db, tx)
            if fails:
                raise KeyError

        with suppress(KeyError):
            db.transact(middle, tx=tx)

    db.transact(order)
    assert db.get("{u}money") == money


def test_a_joined_function_that_always_conflicts_ends_at_the_timeout(db):
    def order(tx):
        def middle(inner):
            inner.get("{u}money")
            Context().run(fee, tx)  # as another thread would

        with suppress(kvstore.DeadlineExceeded):
            db.transact(middle, tx=tx)

    with pytest.raises(kvstore.DeadlineExceeded):
        db.transact(order, timeout=0.05)
    assert db.get("{u}money") == 100


def test_an_error_of_the_function_keeps_its_context(db):
    def fail(tx):
        try:
            raise KeyError
        except KeyError:
            raise IndexError  # noqa: B904 - the implicit context is the subject

    try:
        raise OSError
    except OSError:
        with pytest.raises(IndexError) as raised:
            db.transact(fail)
    assert isinstance(raised.value.__context__, KeyError)


def top_up(tx):
    if (money := tx.get("{u}money")) <= 100:
        tx.put("{u}money", money + 1_000)


def open_account(tx):
    if tx.get("{u}new") is None:
        tx.put("{u}new", 100)


@pytest.mark.parametrize(
    "call",
    [
        lambda db, tx: db.transact(top_up),
        lambda db, tx: db.transact(lambda _: db.transact(top_up)),
        lambda db, tx: db.transact(lambda _: db.transact(top_up), tx=tx),
        lambda db, tx: (db.transact(top_up), db.transact(lambda inner: inner.get("{u}money"))),
    ],
    ids=["directly", "in a middle one", "in a joined one", "another function reads"],
)
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_write_from_an_outdated_read_loses_no_inner_update(db, call, is_nested):
    def pay(tx):
        money = tx.get("{u}money")
        call(db, tx)
        with suppress(kvstore.VersionConflict):
            tx.put("{u}money", money - 1)

    db.transact(lambda tx: (tx.get("{u}money"), db.transact(pay)) if is_nested else pay(tx))
    assert db.get("{u}money") == 1_099


@pytest.mark.parametrize(("passes_tx", "money"), [(True, 90), (False, 89)])
def test_a_write_after_tx_was_passed_or_after_a_new_read_is_sequential(db, passes_tx, money):
    runs = []

    def pay(tx):
        runs.append(tx.get("{u}money"))
        db.transact(fee, tx=tx if passes_tx else None)
        tx.put("{u}money", (runs[0] if passes_tx else tx.get("{u}money")) - 10)

    db.transact(pay)
    assert (runs, db.get("{u}money")) == ([100], money)


def test_an_inner_transaction_is_stopped_before_it_spoils_the_commit_twice(db):
    def pay(tx):
        money = tx.get("{u}money")
        with suppress(kvstore.KVError):
            db.transact(fee)
        tx.put("{u}money", money - 10)

    with pytest.raises(BadRequest, match=r"key '\{u\}money'.*conflicts with itself.*remain"):
        db.transact(pay)
    assert db.get("{u}money") == 99


@pytest.mark.parametrize(
    ("use", "stored"),
    [
        (lambda db: db.get("{u}new") + 1, 100),
        (lambda db: db.get_many(["{u}money", "{u}new"])["{u}new"] + 1, 100),
        (lambda db: dict(db.scan("{u}"))["{u}new"] + 1, 100),
        (lambda db: db.incr("{u}new"), 101),
        (lambda db: db.update("{u}new", lambda money: money + 1), 101),
    ],
    ids=["get", "get_many", "scan", "incr", "update"],
)
def test_the_client_sees_what_an_inner_transaction_wrote(db, use, stored):
    def visit(tx):
        if tx.get("{u}new") is None:
            db.transact(open_account)
        return use(db)

    assert (db.transact(visit), db.get("{u}new")) == (101, stored)


def test_a_middle_transaction_keeps_its_own_tag(db):
    def open_and_log(tx):
        db.transact(open_account)
        tx.put("{log}opened", tx.get("{log}opened", 0) + 1)

    def order(tx):
        if tx.get("{u}new") is None:
            db.transact(open_and_log)
        tx.put("{u}order", tx.get("{u}new"))

    db.transact(order)
    assert (db.get("{u}order"), db.get("{log}opened")) == (100, 1)


@pytest.mark.parametrize("key", ["{u}money", "{u}limit", "{other}limit"])
@pytest.mark.parametrize("depth", [1, 2])
def test_the_outer_tx_in_a_middle_transaction_is_used_once(db, key, depth):
    rival_writes = [100]

    def order(tx):
        def middle(inner):
            inner.get(key)
            if rival_writes:
                Context().run(db.put, key, rival_writes.pop())
            db.transact(fee, tx=tx)
            inner.put(f"{key}:checked", True)

        db.transact(middle if depth == 1 else lambda _: db.transact(middle))

    db.transact(order)
    assert (db.get("{u}money"), db.get(f"{key}:checked")) == (99, True)


async def test_the_asyncio_client_stops_joining_too(adb):
    async def async_top_up(tx):
        if (money := await tx.get("{u}money")) <= 100:
            tx.put("{u}money", money + 1_000)

    async def pay(tx, inner=async_top_up):
        money = await tx.get("{u}money")
        await adb.transact(inner)
        tx.put("{u}money", money - 1)

    async def count(tx):
        await tx.get("{u}money")
        await adb.transact(async_fee)
        return await adb.incr("{u}money", 10)

    await adb.transact(pay)
    assert await adb.get("{u}money") == 1_099
    assert await adb.transact(count) == 1_108
    with pytest.raises(BadRequest, match="conflicts with itself"):
        await adb.transact(lambda tx: pay(tx, async_fee))
    assert await adb.get("{u}money") == 1_107


async def test_the_outer_tx_in_a_middle_task_is_used_once(adb):
    async def order(tx):
        async def middle(inner):
            await inner.get("{u}money")
            await adb.transact(async_fee, tx=tx)

        await asyncio.gather(adb.transact(middle), adb.transact(middle))

    await adb.transact(order)
    assert await adb.get("{u}money") == 98


def test_a_middle_transaction_that_repeats_the_outer_one_is_stopped_too(db):
    def order(tx):
        def log(inner):
            inner.get("{log}count")
            db.transact(fee, tx=tx)
            db.incr("{log}count")
            inner.put("{log}last", 1)

        db.transact(log)

    with pytest.raises(BadRequest, match="conflicts with itself"):
        db.transact(order)
    assert (db.get("{log}count"), db.get("{u}money")) == (2, 100)


def test_a_middle_transaction_that_repeats_the_outer_one_stops_joining_too(db):
    def order(tx):
        def log(inner):
            count = inner.get("{log}n", 0)
            db.transact(fee, tx=tx)
            db.transact(lambda tx: tx.get("{log}n") or tx.put("{log}n", 10))
            inner.put("{log}n", count + 1)

        tx.get("{u}money")
        db.transact(log)

    db.transact(order)
    assert (db.get("{log}n"), db.get("{u}money")) == (11, 99)
