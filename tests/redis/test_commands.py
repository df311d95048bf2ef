"""Single commands, with the answers that Redis gives."""

import asyncio

import pytest
from redis import ResponseError

from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


async def test_info_shows_the_sections_that_are_named(db):
    assert {"redis_version", "role"} <= (await db.info()).keys()
    assert await db.info("Cluster") == {"cluster_enabled": 0}
    assert await db.info("sentinel") == {}


async def test_a_time_to_live_is_rounded_to_the_nearest_second(db):
    await db.set("a", 1)
    await db.expire("a", 100)
    for pause_s, seconds in ((0, 100), (0.3, 100), (0.4, 99)):
        await asyncio.sleep(pause_s)
        assert await db.ttl("a") == seconds


async def test_bits(db):
    assert await db.setbit("days", 9, 1) == 0
    assert await db.setbit("days", 9, 1) == 1
    assert await db.get("days") == b"\x00\x40"
    assert [await db.getbit("days", at) for at in (8, 9, 900)] == [0, 1, 0]
    await db.set("text", "foobar")
    assert await db.bitcount("text") == 26
    assert await db.bitcount("text", 1, 1) == await db.bitcount("text", -5, -5) == 6
    assert await db.bitcount("text", 5, 30, "BIT") == 17
    assert await db.bitcount("text", 9, 12) == await db.bitcount("none") == 0


async def test_a_client_is_described_with_all_numbers_that_redis_py_5_reads(db):
    shown = await db.client_info()
    assert {"id", "age", "idle", "db", "qbuf", "qbuf-free", "obl", "oll", "omem"} <= shown.keys()


@pytest.mark.long
async def test_a_string_may_be_longer_than_a_record(db):
    long = bytes(range(256)) * 20_000  # 5 MB
    assert await db.set("long", long, ex=100)
    assert await db.get("long") == long
    assert 0 < await db.ttl("long") <= 100
    assert await db.type("long") == b"string"
    assert await db.append("long", "x") == await db.strlen("long") == len(long) + 1
    assert await db.copy("long", "copy")
    assert await db.mget("copy", "none") == [long + b"x", None]
    assert 0 < await db.ttl("copy") <= 100
    assert await db.set("long", "short", get=True) == long + b"x"
    assert await db.get("long") == b"short"


async def test_a_client_waits_on_while_its_keys_have_another_type(gateways, db):
    partition = (await gateways.servers[0].gateway.realm()).database(0).partition([])
    for wait in (
        db.blpop(["a", "b"], timeout=0),
        db.blmpop(0, 2, "a", "b", direction="LEFT"),
        db.xread({"a": "$", "b": "$"}, block=0),
    ):
        waiting = asyncio.create_task(wait)
        await until(lambda: partition.waiting, "the client waits")
        async with db.pipeline() as pipe:
            await pipe.rpush("a", 1).delete("a").set("a", "text").execute()
        is_stream = "xread" in wait.__qualname__
        await (db.xadd("b", {"x": 1}) if is_stream else db.rpush("b", "x"))
        assert b"b" in await waiting
        await db.delete("a", "b")


async def test_a_nested_multi_or_watch_does_not_end_the_transaction(db):
    async with db.client() as one:
        assert await one.execute_command("MULTI")
        for nested in (["MULTI"], ["WATCH", "a"]):
            with pytest.raises(ResponseError):
                await one.execute_command(*nested)
        await one.execute_command("SET", "a", "1")
        assert len(await one.execute_command("EXEC")) == 1
    assert await db.get("a") == b"1"


async def test_a_random_key_is_one_of_all(db):
    assert await db.randomkey() is None
    names = {b"a", b"b", b"c"}
    await db.mset(dict.fromkeys(names, 1))
    assert {await db.randomkey() for _ in range(60)} == names


async def test_wrong_arguments_get_the_message_of_redis(db):
    for command, message in (
        ("ZUNION 0 a", "at least 1 input key is needed for 'zunion' command"),
        ("ZDIFFSTORE b 0 a", "at least 1 input key is needed for 'zdiffstore' command"),
        ("ZINTERCARD 0 a", "at least 1 input key is needed for 'zintercard' command"),
        ("ZINTER 2 a", "syntax error"),
        ("SINTERCARD 0 a", "numkeys should be greater than 0"),
        ("SINTERCARD 2 a", "Number of keys can't be greater than number of args"),
        ("ZRANGESTORE b a 0 -1 WITHSCORES", "syntax error"),
        ("ZRANGE a - + BYLEX WITHSCORES", "syntax error, WITHSCORES not supported .* with BYLEX"),
        ("HINCRBYFLOAT a field inf", "value is NaN or Infinity"),
        ("XGROUP HELP", "unknown subcommand 'HELP'. XGROUP has CREATE, SETID, "),
        ("XINFO GROUPS", "wrong number of arguments for 'xinfo|groups' command"),
        ("COPY a b DB c", "value is not an integer or out of range"),
        ("COPY a b DB 1", "COPY cannot use DB"),
        ("CLIENT UNBLOCK me", "value is not an integer or out of range"),
        ("CLIENT UNBLOCK 1 SOON", "CLIENT UNBLOCK reason should be TIMEOUT or ERROR"),
    ):
        with pytest.raises(ResponseError, match=f"^{message}"):
            await db.execute_command(*command.split())


async def test_a_client_ends_the_wait_of_another(gateways, db):
    partition = (await gateways.servers[0].gateway.realm()).database(0).partition([])
    async with db.client() as worker:
        number = await worker.client_id()
        assert await db.client_unblock(number) == 0  # it does not wait
        for reason in ((), ("TIMEOUT",), ("ERROR",)):
            waiting = asyncio.create_task(worker.execute_command("BLPOP", "jobs", 0))
            await until(lambda: partition.waiting, "the client waits")
            assert await db.execute_command("CLIENT", "UNBLOCK", number, *reason) == 1
            if reason == ("ERROR",):
                with pytest.raises(ResponseError, match="UNBLOCKED"):
                    await waiting
            else:
                assert await waiting is None
        await db.rpush("jobs", "first")
        assert await worker.blpop("jobs", timeout=0) == [b"jobs", b"first"]
