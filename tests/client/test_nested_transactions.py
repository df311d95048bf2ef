"""Transactions and other calls inside the function of a transaction."""

import asyncio
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from contextvars import Context
from functools import partial

import pytest

import kvstore
from kvstore import BadRequest
from tests.support.cluster_processes import command_here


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


def test_a_joined_transaction_is_committed_once_with_the_outer_one(db):
    results, rival_writes = [], [50]

    def order(tx):
        results.append((db.transact(fee, tx=tx), db.transact(fee, tx=tx), tx.get("{u}money")))
        if rival_writes:
            assert Context().run(db.get, "{u}money") == 100
            Context().run(db.put, "{u}money", rival_writes.pop())

    db.transact(order)
    assert (results, db.get("{u}money")) == ([(99, 98, 98), (49, 48, 48)], 48)


@pytest.mark.parametrize("is_joined", [False, True])
def test_an_inner_transaction_without_tx_is_refused_before_it_runs(db, is_joined):
    def order(tx):
        tx.put("{u}order", 1)
        db.transact(pytest.fail)

    with pytest.raises(BadRequest, match=r"db\.transact\(function, tx=tx\).*with tx\.outside"):
        db.transact((lambda tx: db.transact(order, tx=tx)) if is_joined else order)
    assert dict(db.scan("{u}")) == {"{u}money": 100}


CALLS = {
    "get": lambda db: db.get("{u}money"),
    "eventual get": lambda db: db.get("{u}money", consistency="eventual"),
    "get_entry": lambda db: db.get_entry("{u}money"),
    "get_many": lambda db: db.get_many(["{u}money"]),
    "scan_page": lambda db: db.scan_page("{u}"),
    "scan_level": lambda db: db.scan_level("{u}"),
    "count": lambda db: db.count("{u}"),
    "put": lambda db: db.put("{u}new", 1),
    "large put": lambda db: db.put("{u}new", bytes(2**20 + 1)),
    "open": lambda db: db.open("{u}new", "wb"),
    "put_many": lambda db: db.put_many({"{u}new": 1}),
    "batch": lambda db: db.batch({"{u}new": 1}),
    "incr": lambda db: db.incr("{u}money"),
    "update": lambda db: db.update("{u}money", lambda money: money + 1),
    "touch": lambda db: db.touch("{u}money", 60),
    "delete": lambda db: db.delete("{u}money"),
    "delete_many": lambda db: db.delete_many(["{u}money"]),
    "delete_prefix": lambda db: db.delete_prefix("{u}"),
    "watch": lambda db: db.watch("{u}"),
}


def test_each_call_of_the_client_is_refused(db):
    before = list(db.scan_entries("{u}"))
    for call in *CALLS.values(), lambda db: list(db.scan()), lambda db: db.mapping()["{u}money"]:
        with pytest.raises(BadRequest, match=r"`with tx\.outside\(\):`"):
            db.transact(lambda tx, call=call: call(db))
    assert list(db.scan_entries("{u}")) == before


@pytest.mark.parametrize("in_task", [False, True])
async def test_each_call_of_the_asyncio_client_is_refused(adb, in_task):
    async def make(call):
        await call(adb)

    before = await adb.get_entry("{u}money")
    for call in *CALLS.values(), lambda db: anext(db.scan()), lambda db: db.transact(async_fee):
        with pytest.raises(BadRequest, match=r"`with tx\.outside\(\):`"):
            await adb.transact(
                lambda tx, call=call: asyncio.create_task(make(call)) if in_task else make(call)
            )
    assert [pair async for pair in adb.scan_entries("{u}")] == [("{u}money", before)]


@pytest.fixture(scope="module")
def shared_url(tmp_path_factory):
    folder = tmp_path_factory.mktemp("shared")
    with kvstore.open(folder, shared=True, durability="os", timeout=60) as db:
        db.put("{u}money", 100)
        yield f"kv+file://{folder}?durability=os&timeout=60"


@pytest.mark.parametrize("has_connected", [False, True])
def test_each_call_of_another_client_of_the_store_is_refused(shared_url, has_connected):
    calls = CALLS | {"open": lambda db: db.open("{u}new", "wb").close()}
    for call in *calls.values(), lambda db: db.transact(fee):
        with kvstore.connect(shared_url) as db, kvstore.connect(shared_url) as second:
            if has_connected:
                second.count()
            with pytest.raises(BadRequest, match=r"`with tx\.outside\(\):`"):
                db.transact(lambda tx, call=call, second=second: call(second))
            assert dict(second.scan()) == {"{u}money": 100}


async def test_a_blocking_and_an_asyncio_client_are_refused_alike(shared_url):
    async def outside(tx):
        with tx.outside():
            return blocking.get("{u}money"), await second.get("{u}money")

    async with kvstore.connect_async(shared_url) as db, kvstore.connect_async(shared_url) as second:
        with kvstore.connect(shared_url) as blocking:
            for get in second.get, partial(asyncio.to_thread, blocking.get):
                with pytest.raises(BadRequest, match="has called another client of the store"):
                    await db.transact(lambda _, get=get: get("{u}money"))
            assert await db.transact(outside) == (100, 100)


async def test_a_client_that_connects_for_its_watch_is_refused(shared_url):
    async with kvstore.connect_async(shared_url) as db, kvstore.connect_async(shared_url) as second:
        await db.count()
        watch = second.watch("{u}")
        with pytest.raises(BadRequest, match="another client"):
            await db.transact(lambda _: second.get("{u}money"))
        watch.close()


def test_a_conflict_with_itself_is_noticed_through_another_client(shared_url):
    def spoil(tx):
        tx.put("{u}copy", tx.get("{u}count"))
        with tx.outside():
            second.incr("{u}count")

    with kvstore.connect(shared_url) as db, kvstore.connect(shared_url) as second:
        with pytest.raises(BadRequest, match="conflicts with itself"):
            db.transact(spoil)
        db.delete("{u}count")


def test_a_copy_of_a_directory_is_another_store(tmp_path):
    with kvstore.open(tmp_path / "today", durability="os") as db:
        db.put("money", 1)
    shutil.copytree(tmp_path / "today", tmp_path / "yesterday")
    with kvstore.open(tmp_path / "today") as db, kvstore.open(tmp_path / "yesterday") as copy:
        assert db.transact(lambda _: copy.count("money")) == 1


def test_other_stores_and_backups_of_this_one_may_be_called(opened, shared_url, tmp_path):
    def read(_):
        return backup.count("{u}money"), other.count("{u}money"), opened.count("nothing")

    assert not command_here("backup", str(tmp_path), url=shared_url).returncode
    with (
        kvstore.connect(shared_url) as db,
        kvstore.open(tmp_path, read_only=True) as backup,
        kvstore.open(":memory:") as other,
    ):
        assert db.transact(read) == db.transact(read) == (1, 0, 0)


def test_calls_outside_see_no_buffered_write_and_are_not_rolled_back(db):
    def fail(tx):
        db.transact(fee, tx=tx)
        with tx.outside():
            db.put("{u}seen", db.get("{u}money"))
            db.transact(lambda inner: inner.put("{u}alone", inner.get("{u}money")))
            db.transact(lambda inner: inner.put("{u}joined", 1), tx=tx)
            tx.put("{u}own", 1)
        db.put("{u}late", 1)

    with pytest.raises(BadRequest, match="has called the client"):
        db.transact(fail)
    assert dict(db.scan("{u}")) == {"{u}alone": 100, "{u}money": 100, "{u}seen": 100}


@pytest.mark.parametrize("is_joined", [False, True])
def test_a_function_that_starts_outside_is_inside_its_own_transaction(db, is_joined):
    def order(tx):
        with tx.outside():
            db.transact(lambda _: db.incr("{u}money"), tx=tx if is_joined else None)

    with pytest.raises(BadRequest, match="has called the client"):
        db.transact(order)
    assert db.get("{u}money") == 100


def test_outside_leaves_only_the_transactions_of_its_own_client(db):
    def copy(tx):
        with tx.outside():
            other.get("a")
            db.get("{u}money")

    with kvstore.open(":memory:") as other:
        with pytest.raises(BadRequest, match="has called the client"):
            db.transact(lambda _: other.transact(copy))
        other.transact(copy)


@pytest.mark.parametrize("error", [KeyError, KeyboardInterrupt])
def test_a_joined_function_that_raises_leaves_no_writes(db, error):
    def middle(tx):
        db.transact(fee, tx=tx)
        tx.put("{u}note", 1)
        raise error

    def order(tx):
        tx.put("{u}money", tx.get("{u}money") - 10, ttl=1_000)
        with suppress(error):
            db.transact(middle, tx=tx)
        db.transact(lambda tx: tx.put("{u}money", tx.get("{u}money") * 2, ttl="keep"), tx=tx)

    db.transact(order)
    assert dict(db.scan("{u}")) == {"{u}money": 180}
    assert db.get_entry("{u}money").expires_at


def test_the_reads_of_a_joined_function_that_raises_are_conditions(db):
    def check(tx):
        if not tx.get("{u}open"):
            with tx.outside():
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
        await asyncio.gather(*(adb.transact(async_fee, tx=tx) for _ in range(5)))
        assert await asyncio.create_task(adb.get("{u}money"), context=Context()) == 100

    await adb.transact(order)
    assert await adb.get("{u}money") == 95


@pytest.mark.parametrize("is_outside", [False, True])
@pytest.mark.parametrize("ending", ["reads", "writes", "conflicts once", "raises"])
async def test_a_task_that_outlives_the_function_is_refused_unless_its_run_commits(
    adb, ending, is_outside
):
    tasks, go_on = [], asyncio.Event()

    async def count():
        await go_on.wait()
        await adb.incr("{u}count")

    async def order(tx):
        with tx.outside() if is_outside else nullcontext():
            tasks.append(asyncio.create_task(count()))
        money = await tx.get("{u}money")
        if ending == "raises":
            raise KeyError
        if ending == "conflicts once" and money == 100:
            with tx.outside():
                await adb.incr("{u}money")
        if ending != "reads":
            tx.put("{u}order", 1)

    with suppress(KeyError):
        await adb.transact(order)
    go_on.set()
    errors = [each for each in await asyncio.gather(*tasks, return_exceptions=True) if each]
    is_refused = not is_outside and ending in ("conflicts once", "raises")
    assert ["has not committed" in str(error) for error in errors] == [True] * is_refused
    assert await adb.get("{u}count", 0) == len(tasks) - is_refused


async def test_the_caller_and_its_later_tasks_are_free_after_a_failed_transaction(adb):
    async def fail(tx):
        raise KeyError

    with suppress(KeyError):
        await adb.transact(fail)
    assert await asyncio.create_task(adb.incr("{u}money")) == await adb.get("{u}money") == 101


@pytest.mark.parametrize(
    "take",
    [
        lambda db: db.incr("{u}money", -1),
        lambda db: db.put("{u}money", db.get("{u}money") - 1),
        lambda db: db.update("{u}money", lambda money: money - 1),
        lambda db: db.batch({"{u}money": db.get("{u}money") - 1}),
        lambda db: db.put_many({"{u}money": db.get("{u}money") - 1, "{u}other": 1}),
        lambda db: db.transact(fee),
        lambda db: db.transact(lambda tx: (fee(tx), tx.put("{other}paid", 1))),
    ],
    ids=["incr", "put", "update", "batch", "put_many", "transact", "transact across tags"],
)
def test_a_function_that_spoils_its_commit_twice_is_stopped(db, take):
    def order(tx):
        tx.get("{u}money")
        with tx.outside():
            take(db)
        tx.put("{u}order", 1)

    with pytest.raises(BadRequest, match=r"key '\{u\}money'.*twice, and those changes remain"):
        db.transact(order)
    assert (db.get("{u}money"), db.get("{u}order")) == (98, None)


def test_writes_that_spoil_each_key_at_most_once_are_allowed(db):
    missing = ["{u}a", "{u}b", "{u}c"]

    def order(tx):
        with tx.outside():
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


@pytest.mark.parametrize(
    "charge", [lambda db, tx: db.transact(fee, tx=tx), lambda db, tx: fee(tx)], ids=["join", "put"]
)
def test_a_separate_transaction_cannot_use_the_outer_tx(db, charge):
    """Each of its retries would charge again."""

    def order(tx):
        with tx.outside():
            db.transact(lambda _: charge(db, tx))

    with pytest.raises(BadRequest, match="Use the tx that the inner function receives"):
        db.transact(order)
    assert db.get("{u}money") == 100
