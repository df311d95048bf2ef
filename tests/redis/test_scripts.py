"""Scripts of one client beside the commands of others."""

import asyncio

import pytest
from redis.exceptions import ResponseError

from kvstore.redis import scripting

pytestmark = pytest.mark.virtual_time

READS_MANY = """
local found = 0
for number = 1, 300 do found = found + redis.call('EXISTS', 'lock:' .. number) end
redis.call('SET', 'found', found)
return found
"""


async def test_a_script_may_read_many_keys_whose_names_it_makes(gateways, db):
    await db.mset({"lock:7": 1, "lock:70": 1})
    fresh = await gateways.client(await gateways.open())
    assert await fresh.eval(READS_MANY, 0) == 2
    assert gateways.servers[1].gateway.stores[0].reads < 10
    assert await db.get("found") == b"2"


ENDLESS = [
    "while true do end",
    "while true do pcall(function() while true do end end) end",
    "coroutine.wrap(function() while true do end end)()",
    "string.find(string.rep('a', 30000), string.rep('.-', 20) .. 'b')",
    "string.find(string.rep('a', 3000000), string.rep('a?', 3000000))",
    "while redis.call('get', 'n') do end",
]


async def test_a_script_that_never_ends_is_stopped(db, monkeypatch):
    monkeypatch.setattr(scripting, "RUN_S_MAX", 0.05)
    with pytest.raises(ResponseError, match="took too long and was stopped; it wrote nothing"):
        await db.eval(ENDLESS[0], 0)


@pytest.mark.long
@pytest.mark.usefixtures("real_hold")
async def test_others_go_on_while_scripts_never_end(db, monkeypatch):
    monkeypatch.setattr(scripting, "RUN_S_MAX", 0.7)
    await db.set("n", 0)
    scripts = [asyncio.create_task(db.eval(script, 0)) for script in ENDLESS]
    while not all(script.done() for script in scripts):
        await db.incr("n")
    for script in scripts:
        with pytest.raises(ResponseError, match="it wrote nothing"):
            await script
    assert int(await db.get("n")) > 50
    assert await db.eval("return redis.call('set', 'a', 1)", 0) == b"OK"


@pytest.mark.usefixtures("real_hold")
@pytest.mark.long
async def test_a_long_script_is_atomic(db):
    """It leaves its group, and begins again if what it has read has changed."""
    script = """
    local n = redis.call('incr', KEYS[1])
    for i = 1, 3000000 do n = n + 0 end
    return redis.call('incr', KEYS[1]) - n
    """
    answers = await asyncio.gather(*[db.eval(script, 1, "n") for _ in range(3)], db.incr("n"))
    assert answers[:3] == [1] * 3
    assert await db.get("n") == b"7"


@pytest.mark.usefixtures("real_hold")
@pytest.mark.long
async def test_scripts_at_two_gateways_move_the_items_of_long_lists(gateways):
    clients = [await gateways.client(await gateways.open()) for _ in range(2)]
    items = [b"%04d" % n * 20 for n in range(1_000)]
    await clients[0].rpush("from", *items)
    move = """
    for i = 1, 10 do
        local item = redis.call('lpop', 'from')
        redis.call('rpush', 'to', item)
        local pivot = redis.call('lindex', 'from', 200)
        if i % 3 == 0 then redis.call('linsert', 'from', 'before', pivot, item) end
    end
    return redis.call('llen', 'from')
    """

    async def work(client):
        for _ in range(15):
            await client.eval(move, 0)

    await asyncio.gather(*map(work, clients * 2))
    moved = await clients[1].lrange("to", 0, -1)
    assert len(moved) == 600
    assert {*moved, *await clients[0].lrange("from", 0, -1)} == set(items)
    assert await clients[0].llen("from") == 1_000 - 600 + 180


@pytest.mark.usefixtures("real_hold")
async def test_a_wrong_guess_does_not_end_a_script(db):
    """A script that lacks a key goes on as if there was none, and must not stay there for ever."""
    await db.rpush("list", 1, 2, 3)
    await db.set("key", 1)
    waiting = "while redis.call('exists', ARGV[1]) == 0 do end return 1"
    assert await db.eval(waiting, 0, "key") == 1
    counting = "local i = 0 while i ~= redis.call('llen', ARGV[1]) do i = i + 1 end return i"
    assert await db.eval(counting, 0, "list") == 3


async def test_a_script_that_looks_for_a_key_writes_nothing(gateways, db):
    """Another gateway may make the key meanwhile, and it must stay."""
    look = "return redis.call('exists', 'none' .. ARGV[1])"
    assert await db.execute_command("EVAL_RO", look, 0, 1) == 0
    (store,) = gateways.servers[0].gateway.stores
    before = store.batches
    assert await db.eval(look, 0, 2) == 0
    assert store.batches == before


async def test_scripts_of_a_pipeline(db):
    """Each can be named later, has a time of its own, and sees what the one before has done."""
    calls = "return {redis.call('incr', 'n'), redis.call('time')[2], %d}"
    async with db.pipeline(transaction=False) as pipe:
        for number in range(5):
            pipe.eval(calls % number, 0)
        answers = await pipe.execute()
        for number in range(5):
            pipe.evalsha(db.register_script(calls % number).sha, 0)
        answers += await pipe.execute()
    assert [answer[0] for answer in answers] == list(range(1, 11))
    assert len({answer[1] for answer in answers}) == 10


async def test_a_script_publishes_and_pops(gateways, db):
    async with db.pubsub() as hearing:
        await hearing.subscribe("news")
        assert (await hearing.get_message(timeout=60))["type"] == "subscribe"
        await db.rpush("jobs", "a", "b")
        script = "return redis.call('publish', 'news', redis.call('lpop', KEYS[1]))"
        assert await db.eval(script, 1, "jobs") == 1
        assert (await hearing.get_message(timeout=60))["data"] == b"a"
    async with db.pipeline() as pipe:
        pipe.set("a", 1)
        pipe.eval("return redis.call('incr', 'a')", 0)
        assert await pipe.execute() == [True, 2]
    with pytest.raises(ResponseError, match="not allowed from read-only"):
        await db.execute_command("EVAL_RO", "return redis.call('set', 'a', 1)", 0)


async def test_blocking_commands_do_not_wait_in_a_script(db):
    await db.rpush("list", "a")
    pop = "return redis.call('BLPOP', 'list', 0)"
    assert [await db.eval(pop, 0), await db.eval(pop, 0)] == [[b"list", b"a"], None]
    assert await db.eval("return redis.call('XREAD', 'BLOCK', 0, 'STREAMS', 's', 0)", 0) is None


@pytest.mark.parametrize("cursor", [1, -1, 10**30])
async def test_a_script_may_send_any_number_as_a_cursor(db, cursor):
    with pytest.raises(ResponseError, match="invalid cursor"):
        await db.eval("return redis.call('SCAN', ARGV[1])", 0, cursor)


LONG_WRITES = "for n = 1, ARGV[1] do redis.call('SETRANGE', 'key' .. n, 2000000, 'x') end"


@pytest.mark.long
async def test_a_script_ends_when_it_has_written_more_than_can_be_stored(db):
    with pytest.raises(ResponseError, match="the script writes too much"):
        await db.eval(LONG_WRITES, 0, 10_000)
    assert await db.dbsize() == 0


@pytest.mark.long
async def test_a_script_may_write_more_than_lua_has_memory(db):
    await db.eval(LONG_WRITES, 0, 40)
    assert await db.strlen("key40") == 2_000_001
