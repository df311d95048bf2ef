"""Pipelines in a spread database take few requests, and their commands take effect in order."""

import asyncio

import pytest
from redis.exceptions import ResponseError

from kvstore.common.redis_keys import HEAD
from kvstore.errors import Unavailable
from kvstore.redis.execution import database

pytestmark = pytest.mark.virtual_time

NAMES = [f"key:{number}" for number in range(12)]


@pytest.fixture
async def port(gateways):
    return await gateways.open(frozenset({1}))


@pytest.fixture
async def db(gateways, port):
    return await gateways.client(port, db=1)


@pytest.fixture
async def store(gateways, db):
    await db.mset(dict.fromkeys(NAMES, "old"))
    return gateways.servers[0].gateway.stores[0]


async def replies_to(db, commands):
    pipe = db.pipeline(transaction=False)
    for command in commands:
        pipe.execute_command(*command.split())
    replies = await pipe.execute(raise_on_error=False)
    return [str(one) if isinstance(one, Exception) else one for one in replies]


def gets(*names):
    return [f"GET {name}" for name in names]


async def test_reads_share_a_request(db, store):
    before = store.reads
    assert await replies_to(db, gets(*NAMES, "absent")) == [b"old"] * 12 + [None]
    assert await db.mget(*NAMES, "absent") == [b"old"] * 12 + [None]
    assert store.reads - before == 2


async def test_long_collections_share_the_request_for_their_pages(db, store):
    names = [f"list:{number}" for number in range(6)]
    for name in names:
        await db.rpush(name, *[name * 200] * 10)
    before = store.reads
    replies = await replies_to(db, [f"LINDEX {name} 5" for name in names])
    assert replies == [name.encode() * 200 for name in names]
    assert store.reads - before == 2


async def test_the_replies_are_those_of_a_default_database(gateways, port, db):
    reads = [*gets(*NAMES), "HGETALL hash", "GET hash", "MGET key:1 hash key:1", "EXISTS hash no"]
    commands = ["HSET hash a 1", "MSET key:1 a key:2 b key:3", "MSET key:4 c key:5 d", *reads]
    for between in "NONSENSE", "GET", "PING", "DEL key:4 hash", "INCR key:1", "DBSIZE":
        commands += [between, *reads]
    assert await replies_to(db, commands) == await replies_to(await gateways.client(port), commands)


async def test_a_command_that_needs_one_tag_fails_alone(db, store):
    *others, refused = await replies_to(db, [*gets(*NAMES), "SINTER a b"])
    assert others == [b"old"] * 12
    assert "spread over all nodes" in refused


@pytest.mark.parametrize("late", ["data", "lock"])
async def test_a_later_read_sees_no_older_state(gateways, port, db, store, monkeypatch, late):
    """One key is read before another client writes, and the others afterwards."""
    writer = await gateways.client(port, db=1)
    read = store._read_across_slots

    async def read_around_writes(keys, deadline):
        early = await read(keys, deadline)
        await writer.set(late, 1)
        await writer.set("ready", 1)
        records = await read(keys, deadline)
        await writer.delete("lock", "ready")  # a second read would find both absent again
        return [*records[:-1], early[-1]]

    monkeypatch.setattr(store, "_read_across_slots", read_around_writes)
    ready, *_, value = await replies_to(db, gets("ready", *NAMES, late))
    assert ready is None
    assert value == (b"1" if late == "data" else None)


async def test_writes_take_effect_in_order(db, store, monkeypatch):
    commit = store.commit
    committed = []

    async def slow_for_data(writes):
        is_data = writes[0].key.endswith(HEAD + b"data")
        if is_data:
            await asyncio.sleep(1)
        result = await commit(writes)
        committed.append("data" if is_data else "ready")
        return result

    monkeypatch.setattr(store, "commit", slow_for_data)
    await replies_to(db, ["SET data 1", "SET ready 1"])
    assert committed == ["data", "ready"]


async def test_an_outage_of_one_key_fails_only_its_read(db, store, monkeypatch):
    attempts = []

    def failing(read):
        async def read_unless_lost(keys, *rest):
            if any(key.endswith(HEAD + b"lost") for key in keys):
                attempts.append(len(keys))
                raise Unavailable("no quorum")
            return await read(keys, *rest)

        return read_unless_lost

    for name in "read_unchanged", "read_snapshot":
        monkeypatch.setattr(store, name, failing(getattr(store, name)))
    *others, lost, last = await replies_to(db, gets(*NAMES, "lost", "absent"))
    assert (others, last) == ([b"old"] * 12, None)
    assert "no quorum" in lost
    assert attempts == [14, 1]


async def test_a_failed_mset_is_answered_after_all_its_writes(db, store, monkeypatch):
    commit = store.commit

    async def slow_or_refused(writes):
        if writes[0].key.endswith(HEAD + b"lost"):
            raise Unavailable("no quorum")
        await asyncio.sleep(1)
        return await commit(writes)

    monkeypatch.setattr(store, "commit", slow_or_refused)
    with pytest.raises(ResponseError, match="no quorum"):
        await db.mset({"lost": 1, "slow": 1})
    assert await db.get("slow") == b"1"


async def test_watch_outlasts_the_discarding_of_idle_partitions(gateways, port, db, monkeypatch):
    monkeypatch.setattr(database, "PARTITIONS_KEPT_MAX", 2)
    async with db.pipeline() as pipe:
        await pipe.watch("count")
        await (await gateways.client(port, db=1)).mset(dict.fromkeys(NAMES, 1))
        pipe.multi()
        assert await pipe.incr("count").execute() == [1]
