"""Commands through a gateway, as a program with redis-py sees them."""

import asyncio

import pytest
from redis.exceptions import NoScriptError, ResponseError, WatchError

from kvstore.redis.commands import strings
from kvstore.redis.commands.table import COMMANDS
from kvstore.redis.execution import hot_keys, partition, turns
from kvstore.redis.session_commands import messages
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


async def test_strings_expire_and_count(db):
    assert await db.set("a", 1, px=100_000)
    assert await db.incr("a", 4) == 5
    assert 0 < await db.pttl("a") <= 100_000
    assert await db.set("a", 2, nx=True) is None
    assert await db.get("a") == b"5"
    await db.set("short", "x", px=30)
    while await db.exists("short"):
        pass
    assert await db.set("short", "y", nx=True)
    assert await db.mget("short", "none", "a") == [b"y", None, b"5"]


async def test_a_transaction_is_refused_after_a_change(db):
    async with db.pipeline() as pipe:
        await pipe.watch("balance")
        await db.set("balance", 7)
        pipe.multi()
        pipe.set("balance", 8)
        pipe.get("balance")
        with pytest.raises(WatchError):
            await pipe.execute()
        await pipe.watch("balance")
        pipe.multi()
        pipe.incr("balance")
        pipe.lpush("balance", "x")
        answers = await pipe.execute(raise_on_error=False)
    assert answers[0] == 8
    assert isinstance(answers[1], ResponseError)
    assert await db.get("balance") == b"8"


async def test_collections_longer_than_a_page(db):
    items = [b"%06d" % n * 20 for n in range(2_000)]
    for at in range(0, 2_000, 500):
        await db.rpush("list", *items[at : at + 500])
        await db.hset("hash", mapping={item: item for item in items[at : at + 500]})
        await db.zadd("ranks", {item: int(item[:6]) for item in items[at : at + 500]})
    assert await db.llen("list") == 2_000
    assert await db.lrange("list", 990, 1_010) == items[990:1_011]
    assert await db.lpop("list") == items[0]
    assert await db.rpop("list") == items[-1]
    assert await db.hget("hash", items[1_234]) == items[1_234]
    assert await db.hgetall("hash") == {item: item for item in items}
    assert await db.zrank("ranks", items[1_500]) == 1_500
    assert await db.zrangebyscore("ranks", 700, "(703") == items[700:703]
    assert {f async for f, _ in db.hscan_iter("hash", count=100)} == set(items)


async def test_pages_of_deleted_keys_are_removed(gateways, db):
    await db.ping()
    (store,) = gateways.servers[0].gateway.stores

    async def pages():
        keys = [key async for key, _ in store.client.scan("{redis:0}")]
        raw = [key.encode() if isinstance(key, str) else key for key in keys]
        return len([key for key in raw if key[9:10] in (b"p", b"o")])

    for name in ("deleted", "flushed", "emptied"):
        await db.rpush(name, *[b"%04d" % n * 20 for n in range(200)])
    assert await pages() > 10
    await db.ltrim("emptied", 1, 0)
    await db.delete("deleted")
    await db.flushdb()
    while await pages():
        pass


@pytest.mark.long
async def test_a_blocked_client_takes_what_another_gateway_pushes(gateways):
    here, there = [await gateways.client(await gateways.open()) for _ in range(2)]
    waiting = asyncio.create_task(here.blpop(["none", "jobs"], timeout=60))
    longer = asyncio.create_task(here.brpop(["jobs"], timeout=60))
    await asyncio.sleep(0.2)
    await there.rpush("jobs", "first")
    assert await waiting == [b"jobs", b"first"]
    await here.rpush("jobs", "second")
    assert await longer == [b"jobs", b"second"]
    assert await here.blpop(["jobs"], timeout=0.05) is None
    assert not await there.exists("jobs")


@pytest.mark.long
async def test_gateways_at_one_queue_lose_and_double_nothing(gateways):
    clients = [await gateways.client(await gateways.open()) for _ in range(3)]
    jobs = [b"%d" % n for n in range(120)]

    async def work(client):
        done = []
        while (taken := await client.blpop(["jobs"], timeout=60))[1] != b"end":
            done.append(taken[1])
        return done

    workers = [asyncio.create_task(work(client)) for client in clients * 2]
    for job in jobs:
        await clients[int(job) % 3].rpush("jobs", job)
    await clients[0].rpush("jobs", *["end"] * len(workers))
    done = [job for worker in workers for job in await worker]
    assert sorted(done, key=int) == jobs


@pytest.mark.long
async def test_gateways_take_turns_at_one_key(gateways, monkeypatch):
    monkeypatch.setattr(turns, "TURN_MS", 30_000)  # also a busy machine uses its turn
    monkeypatch.setattr(hot_keys, "HOT_S", 30)
    clients = [await gateways.client(await gateways.open()) for _ in range(4)]

    async def count(client):
        for _ in range(50):
            await client.incr("visits")

    await asyncio.gather(*map(count, clients))
    assert await clients[0].get("visits") == b"200"
    stores = [one for server in gateways.servers for one in server.gateway.stores]
    batches = sum(one.batches for one in stores)
    assert batches < 250  # few were in vain


async def test_a_gateway_that_never_loses_a_race_has_to_take_turns_too(gateways, monkeypatch):
    """It takes a job after each read of the other one, whose script needs several reads."""
    slow, fast = [await gateways.client(await gateways.open()) for _ in range(2)]
    await fast.rpush("jobs", *range(200))
    await fast.mset({f"job:{number}": number for number in range(200)})
    await slow.ping()
    (slow_store,), (fast_store,) = (server.gateway.stores for server in gateways.servers)
    read, take_turn = slow_store.read_snapshot, fast_store.take_turn
    has_to_wait, pops = asyncio.Event(), []

    async def wait_for_turn(*arguments):
        has_to_wait.set()
        await take_turn(*arguments)
        has_to_wait.clear()

    async def read_too_slowly(keys):
        found = await read(keys)
        if all(pop.done() for pop in pops):
            pops.append(asyncio.create_task(fast.lpop("jobs")))
        await until(lambda: pops[-1].done() or has_to_wait.is_set(), "the other is done or waits")
        return found

    monkeypatch.setattr(fast_store, "take_turn", wait_for_turn)
    monkeypatch.setattr(slow_store, "read_snapshot", read_too_slowly)
    script = "return redis.call('GET', 'job:' .. redis.call('LPOP', KEYS[1]))"
    job = await slow.eval(script, 1, "jobs")
    assert job not in await asyncio.gather(*pops)
    assert len(pops) < 100


async def test_messages_reach_all_gateways(gateways):
    here, there = [await gateways.client(await gateways.open()) for _ in range(2)]
    async with here.pubsub() as hearing:
        await hearing.subscribe("news")
        await hearing.psubscribe("ne*")
        assert {(await hearing.get_message(timeout=60))["type"] for _ in range(2)} == {
            "subscribe",
            "psubscribe",
        }
        await there.publish("news", "from there")
        assert await here.publish("news", "from here") == 2
        messages = [await hearing.get_message(timeout=60) for _ in range(4)]
    assert [message["data"] for message in messages] == [b"from there"] * 2 + [b"from here"] * 2


async def test_a_client_hears_later_that_it_has_left_its_last_channel(db, monkeypatch):
    """RQ then tells its thread to stop first. A client that sends more hears it at once."""
    monkeypatch.setattr(messages, "LAST_UNSUBSCRIBE_DELAY_S", 60)
    async with db.pubsub() as hearing:
        await hearing.subscribe("news", "weather")
        await hearing.unsubscribe("weather")
        for kind in ("subscribe", "subscribe", "unsubscribe"):
            assert (await hearing.get_message(timeout=60))["type"] == kind
        await hearing.unsubscribe("news")
        assert await hearing.get_message(timeout=0.2) is None
        await hearing.subscribe("sport")
        for kind in ("unsubscribe", "subscribe"):
            assert (await hearing.get_message(timeout=60))["type"] == kind


async def test_scripts(db):
    script = db.register_script(
        "local old = redis.call('get', KEYS[1]) "
        "redis.call('set', KEYS[1], (old or 0) + ARGV[1]) "
        "return {old, cjson.encode({a = 1}), redis.call('get', KEYS[1])}"
    )
    assert await script(["n"], [3]) == [None, b'{"a":1}', b"3"]
    assert await script(["n"], [4]) == [b"3", b'{"a":1}', b"7"]
    with pytest.raises(NoScriptError):
        await db.evalsha("0" * 40, 0)
    with pytest.raises(ResponseError, match="no good"):
        await db.eval("redis.call('set', 'n', 1) return error('no good')", 0)
    assert await db.get("n") == b"7"
    with pytest.raises(ResponseError, match="nil"):
        await db.eval("return os.execute('true')", 0)
    await db.mset({"list:1": 1, "list:2": 2, "other": 3})
    listing = (
        "redis.call('del', 'list:1') redis.call('set', 'list:3', 1) "
        "return redis.call('keys', 'list:*')"
    )
    assert await db.eval(listing, 0) == [b"list:2", b"list:3"]
    async with db.lock("lock", timeout=10):
        assert await db.set("lock", 1, nx=True) is None


async def test_a_spread_database(gateways):
    db = await gateways.client(await gateways.open(frozenset({1})), db=1)
    assert await db.mset({f"k{n}": n for n in range(50)})
    assert await db.mget([f"k{n}" for n in range(50)]) == [b"%d" % n for n in range(50)]
    assert await db.dbsize() == 50
    with pytest.raises(ResponseError, match="spread over all nodes"):
        await db.rename("k1", "k2")
    await db.sadd("{t}a", 1, 2)
    await db.sadd("{t}b", 2, 3)
    assert await db.sinter("{t}a", "{t}b") == {b"2"}
    await db.flushdb()
    assert await db.keys() == []


async def test_unknown_commands_are_named(db):
    with pytest.raises(ResponseError, match="unknown command 'GEOADD'"):
        await db.geoadd("places", (13.4, 52.5, "Berlin"))


def raw_port(gateways):
    return gateways.servers[0]._server.sockets[0].getsockname()[1]


@pytest.mark.long
async def test_a_client_that_does_not_read_takes_little_memory(gateways, db):
    large = b"x" * 1_000_000
    await db.set("large", large)
    reader, writer = await asyncio.open_connection("127.0.0.1", raw_port(gateways))
    writer.write(b"*2\r\n$3\r\nGET\r\n$5\r\nlarge\r\n" * 300)
    session = max(gateways.servers[0].gateway.sessions.values(), key=lambda one: one.id)
    await until(lambda: session._drained, "answers wait")
    for _ in range(10):
        assert await db.get("large") == large  # others are served meanwhile
    assert session._transport.get_write_buffer_size() < 100_000_000
    for _ in range(300):
        assert await reader.readexactly(1_000_012) == b"$1000000\r\n" + large + b"\r\n"
    writer.close()
    await writer.wait_closed()


@pytest.mark.parametrize(
    "length", [400, pytest.param(20_000, marks=[pytest.mark.long, pytest.mark.longest])]
)
@pytest.mark.long
async def test_a_long_pipeline_is_answered_in_order(db, length):
    async with db.pipeline(transaction=False) as pipe:
        for number in range(length):
            pipe.incr("n") if number % 2 else pipe.echo(str(number))
        answers = await pipe.execute()
    assert answers[1::2] == list(range(1, length // 2 + 1))
    assert answers[::2] == [b"%d" % number for number in range(0, length, 2)]


async def test_what_is_too_long_is_refused(gateways, db, monkeypatch):
    monkeypatch.setattr(strings, "STRING_BYTES_MAX", 2_000_000)
    await db.set("a", b"x" * 2_000_000)
    for change in (db.set("a", b"x" * 2_000_001), db.append("a", "x")):
        with pytest.raises(ResponseError, match="the value has 2,000,001 bytes, the limit is"):
            await change
    assert await db.strlen("a") == 2_000_000
    with pytest.raises(ResponseError, match="the key has 5,000 bytes, the limit is"):
        await db.set("a" * 5_000, 1)
    _, writer = await asyncio.open_connection("127.0.0.1", raw_port(gateways))
    writer.write(b"*2\r\n$3\r\nGET\r\n$500000000\r\n")

    async def send():
        for _ in range(500):
            writer.write(bytes(1_048_576))
            await writer.drain()

    with pytest.raises(ConnectionError):
        await send()
    writer.close()


async def test_after_a_fault_of_the_gateway_others_go_on(db, monkeypatch):
    def fail(*_):
        raise ZeroDivisionError

    monkeypatch.setitem(COMMANDS, "append", COMMANDS["append"]._replace(run=fail))
    answers = await asyncio.gather(
        db.append("a", "x"), *(db.incr("a") for _ in range(20)), return_exceptions=True
    )
    assert "internal error in the gateway" in str(answers[0])
    assert await db.incr("a") > 0


@pytest.mark.parametrize("name", ["GET", "INCR"])
async def test_a_pipeline_reads_its_keys_together(gateways, db, name):
    await db.ping()
    (store,) = gateways.servers[0].gateway.stores
    before = store.reads
    async with db.pipeline(transaction=False) as pipe:
        for number in range(60):
            pipe.execute_command(name, f"key{number}")
        assert len(await pipe.execute()) == 60
    assert store.reads - before <= 5


async def test_clients_share_batches(gateways, monkeypatch):
    """All that arrives while a batch is written shares the next one, with those just answered."""
    monkeypatch.setattr(partition, "GATHER_S", 0.5)
    port = await gateways.open()
    clients = [await gateways.client(port) for _ in range(8)]
    for client in clients:
        await client.dbsize()  # connects, and records the database's layout
    gateway = gateways.servers[0].gateway
    (store,) = gateway.stores
    store.batches = 0
    commit, before, gate = store.commit, gateway.commands, asyncio.Event()

    async def commit_later(writes):
        await gate.wait()
        await asyncio.sleep(0.6)  # a slow batch
        return await commit(writes)

    async def count(client, number):
        for _ in range(2 if number else 3):  # the first one comes a batch earlier
            await client.incr(f"key{number}")

    monkeypatch.setattr(store, "commit", commit_later)
    counting = []
    for number, client in enumerate(clients):
        counting.append(asyncio.create_task(count(client, number)))
        await until(lambda n=number: gateway.commands == before + n + 1, "a command has arrived")
    gate.set()
    await asyncio.gather(*counting)
    assert store.batches == 3
