"""Thousands of keys, items or members in one command: it is still one atomic change."""

import pytest
from redis.exceptions import ResponseError

from kvstore.redis.execution import groups

pytestmark = pytest.mark.virtual_time

MANY = 5_000


@pytest.mark.long
async def test_keys(gateways, db):
    names = [f"key:{number}" for number in range(MANY)]
    assert await db.dbsize() == 0  # connects, and records the layout of the database
    (store,) = gateways.servers[0].gateway.stores
    before = store.batches
    assert await db.mset(dict.fromkeys(names, "x"))
    assert await db.exists(*names) == await db.touch(*names) == MANY
    assert await db.mget(names) == [b"x"] * MANY
    assert not await db.msetnx(dict.fromkeys(names, "y"))
    assert await db.delete(*names) == MANY
    assert store.batches == before + 2
    assert await db.msetnx(dict.fromkeys(names, "y"))
    assert await db.unlink(*names) == MANY
    assert await db.dbsize() == 0


@pytest.mark.long
async def test_beyond_the_limit_nothing_changes(db, monkeypatch):
    monkeypatch.setattr(groups, "UNIT_WRITES_MAX", 300)
    names = [f"key:{number}" for number in range(301)]
    with pytest.raises(ResponseError, match="needs 301 records at once, the limit is 300; nothing"):
        await db.mset(dict.fromkeys(names, "x"))
    for name in names:
        await db.set(name, "x")
    with pytest.raises(ResponseError, match="the limit is 300"):
        await db.delete(*names)
    assert await db.exists(*names) == 301


@pytest.mark.long
async def test_members_all_over_a_long_collection(gateways, db):
    """Each touches another page, and a gateway that knows none of them reads them together."""
    old = {b"%06d" % number: number for number in range(0, 100_000, 5)}
    for name, add in (("ranks", db.zadd), ("hash", lambda name, m: db.hset(name, mapping=m))):
        await add(name, old)
    await db.sadd("set", *old)
    other = await gateways.client(await gateways.open())
    assert await other.ping()
    (store,) = gateways.servers[1].gateway.stores
    new = {b"%06d" % number: number + 0.5 for number in range(50, 100_000, 99)}
    fresh = len(new.keys() - old.keys())
    before = store.reads
    assert await other.zadd("ranks", new) == fresh
    assert await other.hset("hash", mapping=new) == fresh
    assert await other.sadd("set", *new) == fresh
    assert store.reads - before < 20
    assert await db.hgetall("hash") == {m: b"%g" % s for m, s in (old | new).items()}
    assert await db.smembers("set") == (old | new).keys()
    ranked = sorted((score, member) for member, score in (old | new).items())
    assert await db.zrange("ranks", 0, -1) == [member for _, member in ranked]
    assert await other.zmscore("ranks", [*new]) == [*new.values()]
    assert await other.zrem("ranks", *new) == await other.hdel("hash", *new) == len(new)
    assert await other.srem("set", *new) == len(new)
    assert await db.zcard("ranks") == await db.scard("set") == await db.hlen("hash")
    assert await db.hlen("hash") == len(old.keys() - new.keys())


async def test_items_of_a_list(db):
    items = [b"%d" % number for number in range(MANY)]
    for count in (1, 2):
        assert await db.rpush("list", *items) == count * MANY
    assert await db.lpush("list", *items) == 3 * MANY
    assert await db.lrange("list", 0, -1) == [*items[::-1], *items, *items]
    assert await db.lrem("list", 0, items[7]) == 3
    assert (
        await db.lpop("list", MANY)
        == [item for item in items[::-1] if item != items[7]] + items[:1]
    )
