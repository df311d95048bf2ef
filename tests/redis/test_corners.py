"""Rare arguments and combinations, in which the gateway must do what Redis does."""

import asyncio
import platform
import shlex
from hashlib import sha1
from random import Random

import pytest
from redis import ResponseError

from kvstore.redis.storage import cursors
from tests.redis.likeness import HAS_REDIS, Connection, real_redis, shown

pytestmark = pytest.mark.virtual_time

STORIES = {
    "times that are over": """
        SET a 1 PXAT 1; GET a; SET a 1; MULTI; SET a 2 EXAT 5; GET a; EXISTS a; EXEC
        SET a 1; GETEX a PXAT 1; TTL a; RPUSH a 1; SET a 1 PXAT 1; TYPE a""",
    "empty values": """
        SET a ''; INCR a; INCRBYFLOAT a 1; HSET h f ''; HINCRBY h f 1; HINCRBYFLOAT h f 1
        HINCRBY a f x; SADD s 1; SRANDMEMBER s ''; HRANDFIELD h ''; SSCAN s 0 MATCH ''
        SSCAN s 0 COUNT ''; SINTERCARD 1 s LIMIT ''; ZUNION 1 s AGGREGATE ''""",
    "incompatible flags of ZADD": """
        ZADD z NX XX 1 a; ZADD z NX XX GT 1 a; ZADD z NX GT 1 a; ZADD z GT LT 1 a
        ZADD z NX XX 1""",
    "access frequency": "OBJECT FREQ a; SET a 1; OBJECT FREQ a; OBJECT freq a",
    "a wrong argument fails alone": """
        MULTI; SET a 1; ZUNION 0 z; LMPOP x l LEFT; EVAL 'return 1' 5; XREAD COUNT x STREAMS s 0
        BLPOP l -1; LPOP l 1 2; EVALSHA ffffffffffffffffffffffffffffffffffffffff 0; INCR a; EXEC
        MULTI; SET a 5; GET; EXEC; GET a""",
    "scans in a transaction": """
        MULTI; HSET h f 1; SADD s m; ZADD z 1.5 m; HSCAN h 0; SSCAN s 0; ZSCAN z 0; PING
        SCAN 0 MATCH h*; SCAN 0 TYPE zset; KEYS s; DBSIZE; DEL h s; RANDOMKEY; EXEC""",
    "scans in a script": """
        HSET h f 1; EVAL "return redis.call('HSCAN', 'h', 0)" 0; EVAL "return redis.call('PING')" 0
        EVAL "return {redis.call('SCAN', 0), redis.call('ECHO', 'x'), redis.call('DBSIZE')}" 0""",
    "the first line of a script": r"""
        EVAL '#!lua\nreturn 1' 0; EVAL '#!lua flags=allow-oom,no-writes\nreturn 2' 0
        SCRIPT LOAD '#!lua\nreturn 1'; EVAL '#!js\nreturn 1' 0; EVAL '#!lua flags=x\nreturn 1' 0
        EVAL '#!lua x=1\nreturn 1' 0; EVAL '#!lua' 0
        EVAL '#!lua flags=no-writes\nreturn redis.pcall("SET", "a", 1)' 0; GET a""",
    "shapes of protocol 3": """
        EVAL "redis.setresp(3) return {true, false, {map={a=1}}, {set={b=true}}, {double=1.5}}" 0
        EVAL "return {true, false}" 0; XADD s 1 f 1
        EVAL "redis.setresp(3) return redis.call('XREAD', 'STREAMS', 's', 0).map.s" 0
        EVAL "return redis.call('XREAD', 'STREAMS', 's', 0)[1][2]" 0""",
}

needs_redis = pytest.mark.skipif(not HAS_REDIS, reason="there is no redis-server on PATH")


async def compare(gateways, commands):
    ours = Connection(*await asyncio.open_connection("127.0.0.1", await gateways.open()))
    async with real_redis() as redis:
        found, wanted = [[*map(shown, await one.send(commands), commands)] for one in (ours, redis)]
    await ours.close()
    for words, one, other in zip(commands, found, wanted, strict=True):
        assert one == other, words


@needs_redis
@pytest.mark.parametrize("story", STORIES)
async def test_as_redis(gateways, story):
    lines = STORIES[story].strip().replace("\n", ";").split(";")
    await compare(gateways, [shlex.split(line.replace(r"\n", "\n")) for line in lines])


@needs_redis
@pytest.mark.skipif(platform.machine() != "x86_64", reason="Redis has other sums on other CPUs")
async def test_sums_of_fractions(gateways):
    chance = Random(1)
    steps = ["10.1", "0.2", "1e-17", "9007199254740992", "1", "1e400", "-1e400", "inf", "1e5000"]
    steps += [f"{chance.uniform(-9, 9):.4f}e{chance.randint(-19, 19)}" for _ in range(200)]
    commands = [["INCRBYFLOAT", f"key{at // 3}", step] for at, step in enumerate(steps)]
    await compare(gateways, commands + [["HINCRBYFLOAT", "h", *one[1:]] for one in commands[:7]])


async def test_a_long_scan_ends_no_other(db, monkeypatch):
    monkeypatch.setattr(cursors, "OPEN_CURSORS_MAX", 3)
    monkeypatch.setattr(cursors, "USED_CURSORS_MAX", 3)
    await db.mset(dict.fromkeys(range(30), 1))
    cursor, first = await db.scan(0)
    assert len([key async for key in db.scan_iter(count=1)]) == 30
    for _ in range(2):  # a client may repeat a command
        assert len({*first, *(await db.scan(cursor))[1]}) == 20


async def test_a_scan_with_a_prefix_passes_no_other_keys(db):
    await db.mset(dict.fromkeys([*range(100), "user:1", "user:2"], 1))
    assert await db.scan(0, match="user:*") == (0, [b"user:1", b"user:2"])


async def test_a_scan_goes_on_inside_and_outside_of_scripts(db):
    await db.sadd("set", *range(30))
    await db.mset(dict.fromkeys(range(1_500), 1))
    cursor, first = await db.sscan("set", 0)
    cursor, second = await db.eval("return redis.call('SSCAN', 'set', ARGV[1] + 0)", 0, cursor)
    cursor, third = await db.sscan("set", cursor)
    assert (cursor, len({*first, *second, *third})) == (0, 30)
    count = """
    local cursor, count = 0, 0
    repeat
        local page = redis.call('SCAN', cursor)
        cursor, count = page[1], count + #page[2]
    until cursor == '0'
    return count
    """
    assert await db.eval(count, 0) == 1_501


@pytest.mark.parametrize(
    "use",
    [
        "return t",
        "for i = 1, 100 do t[i] = {err = s} end return t",
        "return #cjson.encode(t)",
        "return #cmsgpack.pack(unpack(t))",
        "return redis.call('EXISTS', unpack(t))",
        "for i = 1, 200 do redis.call('SET', i, s) end",
    ],
)
async def test_the_memory_of_a_script_counts_what_leaves_lua(db, use):
    script = "local s, t = string.rep('x', 1000000), {} for i = 1, 100 do t[i] = s end "
    with pytest.raises(ResponseError, match="not enough memory"):
        await db.eval(script + use, 0)
    assert await db.dbsize() == 0


async def test_loaded_scripts_share_a_limit(db, monkeypatch):
    monkeypatch.setattr(cursors, "CACHED_BYTES_MAX", 2_500)
    names = [await db.script_load(f"return {number}".ljust(1_000)) for number in range(3)]
    assert await db.script_exists(*names) == [False, True, True]


async def test_a_pattern_may_be_longer_than_a_key(db):
    assert await db.scan(match="x" * 4_090 + "*") == (0, [])


async def test_a_transaction_finds_a_script_that_it_has_loaded(db):
    name = sha1(b"return 7").hexdigest()
    assert await db.pipeline().script_load("return 7").evalsha(name, 0).execute() == [name, 7]
