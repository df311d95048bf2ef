"""Collections that are stored before their key, because one batch cannot hold them."""

import asyncio

import pytest

from kvstore.cluster.operations import Delete
from kvstore.common.redis_keys import DRAFT, OWNER, PAGE, tag_of
from kvstore.redis.commands.calls import Calls
from kvstore.redis.commands.table import COMMANDS
from kvstore.redis.execution import committer, groups
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

TAG = tag_of(0)
LONG = bytes(range(256)) * 8_192  # 2 MiB


@pytest.fixture(autouse=True)
def short_batches(monkeypatch):
    monkeypatch.setattr(committer, "GROUP_BYTES_MAX", 1_000_000)


@pytest.fixture
async def database(gateways, db):
    return (await gateways.servers[0].gateway.realm()).database(0)


@pytest.fixture
def store(database):
    return database.store


async def records(store, kind):
    return len(await store.keys(TAG + kind))


async def test_a_long_string_and_a_long_list(store, db):
    await db.set("text", LONG, ex=100)
    assert await db.get("text") == LONG
    assert await db.ttl("text") > 0
    items = [b"%01000d" % number for number in range(3_000)]
    assert await db.rpush("list", *items) == 3_000
    assert await db.lrange("list", 0, -1) == items
    await db.delete("text", "list")
    async with asyncio.timeout(60):
        while [await records(store, kind) for kind in (PAGE, OWNER, DRAFT)] != [0, 0, 0]:
            pass


async def test_a_sweep_meets_a_string_that_is_being_stored(database, store, db, monkeypatch):
    """It removes the first pages, so the gateway stores the string again."""
    commit, swept = store.commit, 0

    async def commit_after_sweep(writes):
        nonlocal swept
        if swept < 2 and writes[0].key.startswith(TAG + DRAFT) and len(writes) > 1:
            swept += 1
            await database.sweeper.sweep()
        return await commit(writes)

    monkeypatch.setattr(store, "commit", commit_after_sweep)
    await db.set("text", LONG)
    assert swept == 2
    assert await db.get("text") == LONG
    for _ in range(2):
        await database.sweeper.sweep()
    assert await db.get("text") == LONG
    async with asyncio.timeout(60):
        while await records(store, DRAFT):
            pass
    assert await records(store, PAGE) == 4


async def test_what_a_dead_gateway_has_begun_is_removed(gateways, store, db, monkeypatch):
    commit, stopped = store.commit, asyncio.Event()

    async def commit_until_death(writes):
        if writes[0].key.startswith(TAG + DRAFT) and len(writes) > 1 and await records(store, PAGE):
            stopped.set()
            await asyncio.Event().wait()
        return await commit(writes)

    monkeypatch.setattr(store, "commit", commit_until_death)
    setting = asyncio.create_task(db.set("text", LONG))
    await until(stopped.is_set, "the pages are stored")
    other = await gateways.client(await gateways.open())
    assert await other.get("text") is None
    assert await records(store, PAGE) == 4
    await other.flushdb()  # begins a sweep
    async with asyncio.timeout(60):
        while await records(store, PAGE) or await records(store, DRAFT):
            pass
    setting.cancel()


@pytest.fixture
async def lost_races(gateways, store, monkeypatch):
    """Another gateway counts just before each of the first two batches that end a draft."""
    commit, other, lost = store.commit, await gateways.client(await gateways.open()), []

    async def commit_after_other_gateway(writes):
        if len(lost) == 2 or type(writes[0]) is not Delete or len(writes) == 1:
            return await commit(writes)
        await other.incr("count")
        version = await commit(writes)
        lost.append(version is None)
        return version

    monkeypatch.setattr(store, "commit", commit_after_other_gateway)
    return lost


@pytest.mark.long
async def test_a_script_stores_a_long_string_after_lost_races(db, lost_races):
    async with db.pipeline() as pipe:
        pipe.incr("count").eval("return redis.call('SET', 'text', ARGV[1])", 0, LONG)
        assert (await pipe.execute())[0] == 3
    assert lost_races == [True, True]
    assert await db.get("text") == LONG


async def test_a_long_string_shares_no_batch_with_commands_that_others_may_spoil(
    database, db, lost_races, monkeypatch
):
    monkeypatch.setattr(groups, "GROUP_BYTES_MAX", committer.GROUP_BYTES_MAX)
    await db.mset({"count": 0, "text": ""})
    calls = (COMMANDS["incr"], [b"count"]), (COMMANDS["set"], [b"text", LONG])
    await asyncio.gather(*(database.partition([]).write(Calls([one]), one[1][:1]) for one in calls))
    assert lost_races == [False]
    assert await db.get("text") == LONG
