"""Large collections at a gateway that has read nothing: few requests, and no lost attempts."""

import asyncio
from itertools import pairwise
from random import Random
from unittest.mock import Mock

import pytest
from redis.exceptions import ResponseError

from kvstore.redis.execution import attempts
from kvstore.redis.lua import process
from kvstore.redis.lua.jobs import Job
from kvstore.redis.lua.process import Process
from kvstore.redis.storage import cache, containers

pytestmark = pytest.mark.virtual_time

MEMBERS = [(b"%05d" % number).ljust(400, b"x") for number in range(2_000)]
"""Ten fit into a page, and into an inner page: a tree of them has four levels."""

SOME = Random(1).sample(MEMBERS, 150)


@pytest.fixture
async def cold(gateways, db, monkeypatch):
    """A client of a second gateway, which remembers few pages and may lose hardly any race."""
    monkeypatch.setattr(attempts, "ATTEMPTS_MAX", 3)
    monkeypatch.setattr(cache, "CACHED_RECORDS_MAX", 16)
    return await gateways.client(await gateways.open())


@pytest.fixture
def runs(monkeypatch):
    """The scripts that were begun."""
    jobs, send = [], Process.send

    def note(self, message):
        if isinstance(message, Job):
            jobs.append(message.source)
        send(self, message)

    monkeypatch.setattr(Process, "send", note)
    return jobs


async def requests(client):
    return (await client.info("stats"))["kvstore_reads"]


@pytest.mark.parametrize(
    ("words", "length"),
    [("SMEMBERS", 2_000), ("SPOP 10", 10), ("SRANDMEMBER 20", 20), ("SRANDMEMBER -20", 20)],
)
async def test_a_command_needs_one_request_for_a_level(db, cold, words, length):
    await db.sadd("set", *MEMBERS)
    name, *rest = words.split()
    before = await requests(cold)
    found = await cold.execute_command(name, "set", *rest)
    assert await requests(cold) - before < 10
    assert len(found) == length
    assert set(found) <= set(MEMBERS)


@pytest.mark.parametrize(
    ("words", "answer"),
    [
        (["LREM", "list", 1, MEMBERS[3]], 1),
        (["LREM", "list", -1, MEMBERS[-3]], 1),
        (["LPOS", "list", MEMBERS[-3], "RANK", -1], len(MEMBERS) - 3),
        (["LINSERT", "list", "AFTER", MEMBERS[3], "new"], len(MEMBERS) + 1),
    ],
)
async def test_a_search_in_a_list_stops_at_its_match(db, cold, monkeypatch, words, answer):
    monkeypatch.setattr(containers, "FIRST_SEARCH_ITEMS", 16)
    await db.rpush("list", *MEMBERS)
    decode = Mock(wraps=cache.decode_node)
    monkeypatch.setattr(cache, "decode_node", decode)
    assert await cold.execute_command(*words) == answer
    assert decode.call_count < 10


async def test_a_search_in_a_list_continues_across_windows(db, monkeypatch):
    monkeypatch.setattr(containers, "FIRST_SEARCH_ITEMS", 2)
    items = Random(1).choices([b"a", b"b", b"c"], k=200)
    matches = [at for at, item in enumerate(items) if item == b"a"]
    await db.rpush("list", *items)
    assert await db.lpos("list", "a", rank=3, count=40) == matches[2:42]
    assert await db.lpos("list", "a", rank=-2, count=40) == matches[-2:-42:-1]
    assert await db.lpos("list", "a", count=99, maxlen=50) == [at for at in matches if at < 50]
    assert await db.lrem("list", -30, "a") == 30
    left = [item for at, item in enumerate(items) if at not in matches[-30:]]
    assert await db.lrange("list", 0, -1) == left


@pytest.mark.long
async def test_the_commands_of_a_transaction_share_their_requests(db, cold):
    await db.zadd("zset", dict.fromkeys(MEMBERS, 0))
    async with cold.pipeline() as pipe:
        for score, member in enumerate(SOME, 1):
            pipe.zadd("zset", {member: score})
        assert await pipe.execute() == [0] * len(SOME)
    assert await requests(cold) < 25
    assert await db.zrange("zset", -len(SOME), -1) == SOME


@pytest.mark.long
async def test_commands_that_depend_on_each_other_read_ahead(db, cold):
    await db.rpush("list", *MEMBERS)
    async with cold.pipeline() as pipe:
        for _ in range(1_000):
            pipe.rpop("list")
        assert await pipe.execute() == MEMBERS[:999:-1]
    assert await requests(cold) < 30


@pytest.mark.long
async def test_a_script_follows_a_chain_of_fields_in_a_few_runs(db, cold, runs):
    chain = dict(pairwise(SOME))
    await db.hset("hash", mapping=dict.fromkeys(MEMBERS, "") | chain)
    follow = """
    local at = ARGV[1]
    for _ = 2, ARGV[2] do at = redis.call('HGET', KEYS[1], at) end
    return at
    """
    assert await cold.eval(follow, 1, "hash", SOME[0], len(SOME)) == SOME[-1]
    assert len(runs) < 8


async def test_a_script_follows_a_chain_of_keys_in_a_few_runs(db, cold, runs):
    await db.mset({number: number + 1 for number in range(150)})
    follow = "local at = 0 for _ = 1, 150 do at = redis.call('GET', at) end return at"
    assert await cold.eval(follow, 0) == b"150"
    assert len(runs) < 8


async def test_a_script_runs_once_on_pages_that_its_gateway_has(db, runs):
    await db.rpush("list", *MEMBERS)
    assert await db.eval("return redis.call('RPOPLPUSH', 'list', 'list')", 0) == MEMBERS[-1]
    assert len(runs) == 1


async def test_a_script_asks_for_no_page_that_the_one_before_has_used(db, monkeypatch):
    await db.rpush("list", *MEMBERS)
    rotate = "return redis.call('RPOPLPUSH', KEYS[1], KEYS[1])"
    assert await db.eval(rotate, 1, "list") == MEMBERS[-1]
    messages, send = [], Process.send
    monkeypatch.setattr(Process, "send", lambda self, one: (messages.append(one), send(self, one)))
    assert await db.eval(rotate, 1, "list") == MEMBERS[-2]
    assert [type(one) for one in messages] == [Job]


async def test_a_script_sees_pages_that_have_changed_since_the_one_before(db, cold):
    await db.rpush("list", *MEMBERS)
    swap = "local old = redis.call('LINDEX', KEYS[1], 900) redis.call('LSET', KEYS[1], 900, 1) "
    with pytest.raises(ResponseError, match="undone"):
        await db.eval(swap + "error('undone')", 1, "list")
    assert await db.eval(swap + "return old", 1, "list") == MEMBERS[900]
    await cold.lset("list", 900, "other")
    assert await db.eval(swap + "return old", 1, "list") == b"other"


@pytest.mark.usefixtures("real_hold")
async def test_scripts_of_a_transaction_see_the_commands_before_them(db, cold, monkeypatch):
    """They leave their group again and again, and must not begin anew each time."""
    monkeypatch.setattr(process, "BLOCKING_S_MAX", 0.002)
    await db.hset("hash", mapping=dict.fromkeys(MEMBERS, 1))
    async with cold.pipeline() as pipe:
        for member in SOME[:8]:
            pipe.hincrby("hash", member, 1)
            pipe.eval("return redis.call('HINCRBY', KEYS[1], ARGV[1], 1)", 1, "hash", member)
        assert await pipe.execute() == [2, 3] * 8


async def test_a_long_read_ends_while_another_gateway_writes(gateways, db):
    other = await gateways.client(await gateways.open())
    await db.hset("hash", mapping=dict.fromkeys(MEMBERS, 0))
    reading = asyncio.create_task(other.hgetall("hash"))
    while not reading.done():
        async with db.pipeline() as pipe:
            await pipe.hincrby("hash", MEMBERS[0], 1).hincrby("hash", MEMBERS[-1], -1).execute()
    assert sum(map(int, (await reading).values())) == 0


async def test_a_script_does_not_wait_for_each_of_many_unknown_keys(db, cold, monkeypatch):
    messages, send = [], Process.send
    monkeypatch.setattr(Process, "send", lambda self, one: (messages.append(one), send(self, one)))
    await db.mset(dict.fromkeys(range(100, 200), 1))
    await cold.set(300, 1)
    count = "local sum = 0 for at = 1, 300 do sum = sum + redis.call('EXISTS', at) end return sum"
    assert await cold.eval(count, 0) == 101
    assert len(messages) < 100
