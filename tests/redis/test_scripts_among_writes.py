"""A transaction ends although its scripts leave their group, and all its commands run again."""

import asyncio
from itertools import count

import pytest
from redis.exceptions import ResponseError

from kvstore.common.redis_keys import LOCK, tag_of
from kvstore.redis import scripting
from kvstore.redis.execution.subscriptions import Subscriptions
from kvstore.redis.lua.process import Processes

pytestmark = pytest.mark.virtual_time

WRITES = {
    "pages": ("LSET", "list", 500, "new"),
    "first pages": ("RPUSH", "new", *[b"x" * 80] * 100),
    "long string": ("SET", "new", b"x" * 2_000_000),
    "time to live": ("PEXPIRE", "list", 600_000),
    "string with a time to live": ("SET", "string", "new", "EX", 600),
    "id of an entry": ("XADD", "stream", "*", "field", "value"),
}


@pytest.fixture(autouse=True)
def slow_scripts(monkeypatch):
    """Each script leaves its group, as on a loaded machine."""
    acquire = Processes.acquire

    def acquire_without_time(self):
        self._iteration_ends = 0.0
        process = acquire(self)
        self._iteration_ends = -1.0
        return process

    monkeypatch.setattr(Processes, "acquire", acquire_without_time)


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
async def test_a_script_reads_what_the_command_before_it_has_written(db, write):
    await db.rpush("list", *[b"x" * 80] * 1_000)
    script = "for _ = 1, 500000 do end return redis.call('EXISTS', KEYS[1])"
    async with db.pipeline() as pipe:
        for _ in range(3):
            pipe.execute_command(*write).eval(script, 1, write[1])
        assert (await pipe.execute())[1::2] == [1, 1, 1]


@pytest.fixture
async def busy_counter(gateways):
    """Another gateway increments the key "count" without a pause."""
    other = await gateways.client(await gateways.open())
    stop = asyncio.Event()

    async def keep_counting():
        while not stop.is_set():
            await other.incr("count")

    counting = asyncio.create_task(keep_counting())
    yield
    stop.set()
    await counting


@pytest.mark.usefixtures("busy_counter")
@pytest.mark.parametrize("transaction", [True, pytest.param(False, marks=pytest.mark.long)])
async def test_scripts_end_although_their_key_keeps_changing(db, transaction):
    async with db.pipeline(transaction=transaction) as pipe:
        for _ in range(8):
            pipe.eval("return redis.call('INCR', KEYS[1])", 1, "count")
        counts = await pipe.execute()
    assert counts == list(range(counts[0], counts[0] + 8))


@pytest.mark.long
@pytest.mark.usefixtures("busy_counter")
async def test_a_read_only_script_keeps_its_snapshot(db):
    slow = "for _ = 1, 5000000 do end return redis.call('EXISTS', KEYS[1])"
    await db.incr("count")
    assert await db.eval_ro(slow, 1, "count") == 1


async def test_a_transaction_that_gives_up_fails_as_a_whole(db, monkeypatch):
    monkeypatch.setattr(scripting, "RESTARTS_MAX", 2)
    monkeypatch.setattr(scripting, "TRIES_S_MAX", 0.0)
    subscribers = count()
    monkeypatch.setattr(Subscriptions, "count", lambda *_: next(subscribers))
    async with db.pipeline() as pipe:
        pipe.set("before", 1).eval("return redis.call('PUBLISH', 'channel', 'text')", 0)
        with pytest.raises(ResponseError, match="nothing was written"):
            await pipe.execute(raise_on_error=False)
    assert await db.get("before") is None


@pytest.mark.long
async def test_a_script_ends_although_pages_change_while_it_follows_them(gateways, db, monkeypatch):
    other = await gateways.client(await gateways.open())
    rewrites = 0

    async def rewrite_chain():
        """Each field fills a page, and names the next field."""
        nonlocal rewrites
        rewrites += 1
        chain = {field: b"%02d%03000d" % (field + 1, rewrites) for field in range(20)}
        await other.hset("chain", mapping=chain)

    await rewrite_chain()
    await db.exists("chain")
    (store,) = gateways.servers[0].gateway.stores
    read = store.read_snapshot

    async def read_after_a_rewrite(keys):
        assert rewrites < 100, "the script starves"
        (lock,), _ = await read([tag_of(0) + LOCK])
        if lock is None:
            await rewrite_chain()
        return await read(keys)

    monkeypatch.setattr(store, "read_snapshot", read_after_a_rewrite)
    follow = """
        local field = 0
        while field < 20 do field = tonumber(redis.call('HGET', KEYS[1], field):sub(1, 2)) end
        return field
    """
    assert await db.eval(follow, 1, "chain") == 20
    assert rewrites > 1


@pytest.mark.long
async def test_an_endless_script_is_stopped_although_each_run_reads_another_key(db, monkeypatch):
    monkeypatch.setattr(scripting, "RUN_S_MAX", 0.05)
    monkeypatch.setattr(scripting, "NAMES_MAX", 30)  # ends the test if the script is not stopped
    endless = "redis.call('GET', table.concat(redis.call('TIME'))) while true do end"
    with pytest.raises(ResponseError, match="took too long and was stopped"):
        await db.eval(endless, 0)
