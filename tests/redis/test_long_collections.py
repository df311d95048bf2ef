"""Collections of several pages, with short and long members."""

import asyncio

import pytest
from redis import ResponseError

pytestmark = pytest.mark.virtual_time

LONGEST = 1_048_576 - 64

NO_CHANGES = """
ZREMRANGEBYSCORE zset -inf -1 = 0
ZREMRANGEBYRANK zset 0 -1001 = 0
ZREMRANGEBYLEX zset + - = 0
ZADD zset NX 5 {member} = 0
ZADD zset XX 5 absent = 0
ZADD zset GT CH -1 {member} = 0
ZREM zset absent = 0
ZPOPMIN zset 0 = []
ZPOPMAX zset 0 = []
SADD set {member} = 0
SREM set absent = 0
SPOP set 0 = []
SMOVE set other absent = 0
HDEL hash absent = 0
HSETNX hash {member} x = 0
LPOP list 0 = []
LREM list 0 absent = 0
LINSERT list BEFORE absent x = -1
XDEL stream 9999 = 0
XTRIM stream MAXLEN 9999 = 0
XACK stream group 9999 = 0
XREADGROUP GROUP group ann STREAMS stream > = None
XCLAIM stream group bob 99999999 1 = []
XGROUP DELCONSUMER stream group nobody = 0
"""


async def test_commands_that_change_nothing(gateways):
    db = await gateways.client(await gateways.open(), protocol=2)
    db.response_callbacks.clear()
    members = [f"member-{number:030}" for number in range(300)]
    async with db.pipeline() as fill:
        fill.zadd("zset", dict.fromkeys(members, 0)).hset("hash", mapping=dict.fromkeys(members, 0))
        fill.sadd("set", *members).rpush("list", *members)
        for number, member in enumerate(members, 1):
            fill.xadd("stream", {"field": member}, id=number)
        fill.xgroup_create("stream", "group", 0).xreadgroup("group", "ann", {"stream": ">"})
        await fill.execute()
    for line in NO_CHANGES.strip().format(member=members[0]).splitlines():
        words, answer = line.split(" = ")
        assert str(await db.execute_command(*words.split())) == answer, words


@pytest.mark.parametrize(
    ("common", "length", "count"),
    [
        (2_090, 2_100, 5),
        pytest.param(4_190, 4_200, 200, marks=pytest.mark.long),
        (200_000, 200_010, 5),
        pytest.param(0, LONGEST, 2, marks=pytest.mark.long),
    ],
)
@pytest.mark.long
async def test_long_members_are_stored_and_read_at_another_gateway(gateways, common, length, count):
    one, other = [await gateways.client(await gateways.open()) for _ in range(2)]
    members = [(b"x" * common + b"%03d" % number).ljust(length) for number in range(count)]
    for part in members[1:2], [b"z"], members[:1] + members[2:]:
        assert await one.sadd("set", *part) == len(part)
        assert await one.zadd("zset", dict.fromkeys(part, 1)) == len(part)
        assert await one.hset("hash", mapping=dict.fromkeys(part, "")) == len(part)
        await one.rpush("list", *part)
    members.append(b"z")
    assert sorted(await other.smembers("set")) == members
    assert await other.zrange("zset", 0, -1) == await other.hkeys("hash") == members
    assert sorted(await other.lrange("list", 0, -1)) == members
    assert await other.zrank("zset", members[1]) == 1
    assert await other.copy("zset", "copy")
    assert await other.zrem("copy", *members[1:]) == await other.srem("set", *members[1:]) == count
    assert await one.zrange("copy", 0, -1) == [*await one.smembers("set")] == members[:1]


async def test_groups_and_consumers_may_have_long_names(db):
    group, consumer = "g" * 5_000, "c" * 5_000
    ids = [await db.xadd("stream", {"field": "x" * length}) for length in (1, LONGEST - 5, 1)]
    await db.xgroup_create("stream", group, 0)
    await db.xreadgroup(group, consumer, {"stream": ">"})
    assert await db.xack("stream", group, *ids) == 3


async def test_an_entry_that_is_too_long_fails_alone(gateways):
    port = await gateways.open()
    one, other = await gateways.client(port), await gateways.client(port)
    await asyncio.gather(one.sadd("set", "a"), other.ping())
    refused, added = await asyncio.gather(
        one.sadd("set", "b", "x" * 1_048_576), other.sadd("set", "c"), return_exceptions=True
    )
    assert isinstance(refused, ResponseError)
    assert "too long" in str(refused)
    assert (added, sorted(await one.smembers("set"))) == (1, [b"a", b"c"])
