"""Gateways with different `--spread` lists never serve the same database."""

import asyncio
import re

import pytest
from redis.exceptions import ResponseError

from kvstore.redis.gateway import CHECK_S

pytestmark = pytest.mark.virtual_time

RECORDS = [
    tag + layout for tag in ("{redis:1}", "{redis:1:0000}") for layout in ("fsingle", "fspread")
]


@pytest.fixture(params=["one slot first", "spread first"])
async def pair(gateways, request):
    """Clients of database 1 at two gateways that disagree about its layout."""
    lists = [frozenset(), frozenset({1})]
    if request.param == "spread first":
        lists.reverse()
    return [await gateways.client(await gateways.open(spread), db=1) for spread in lists]


def store_of(gateways):
    return gateways.servers[0].gateway.stores[0].client


async def test_the_second_layout_is_refused_by_every_command_with_keys(gateways, pair):
    first, second = pair
    assert await first.set("lock", "first", nx=True)
    commands = "GET lock", "SET lock 2 NX", "MGET a b", "BLPOP jobs 0", "WATCH lock", "PUBLISH a b"
    for command in (*commands, "DBSIZE", "KEYS *", "SCAN 0", "RANDOMKEY", "FLUSHDB", "FLUSHALL"):
        with pytest.raises(ResponseError, match="database 1 is"):
            await second.execute_command(*command.split())
    other = await gateways.client(second.connection_pool.connection_kwargs["port"], db=10)
    with pytest.raises(ResponseError, match="database 1 is"):
        await other.pipeline().select(1).set("lock", 2).execute()
    assert await other.set("lock", "other", nx=True)
    assert await first.get("lock") == b"first"


async def test_one_layout_wins_a_race_for_an_empty_database(pair):
    for db in pair:
        await db.ping()
    attempts = [db.set("lock", 1, nx=True) for db in pair]
    answers = await asyncio.gather(*attempts, return_exceptions=True)
    assert {type(answer) for answer in answers} == {bool, ResponseError}


async def test_keys_without_a_record_decide_the_layout(gateways, pair):
    """Release 0.12 leaves a database in this state."""
    first, second = pair
    await first.set("cart", "book")
    await store_of(gateways).delete_many(RECORDS)
    with pytest.raises(ResponseError, match="database 1 is"):
        await second.get("cart")
    await asyncio.sleep(2 * CHECK_S)  # in virtual time
    assert await first.get("cart") == b"book"
    assert len(await store_of(gateways).get_many(RECORDS)) == 2


async def test_the_commands_in_the_error_change_the_layout(gateways, pair):
    first, second = pair
    await first.set("cart", "book")
    with pytest.raises(ResponseError) as refusal:
        await second.get("cart")
    advice = re.search("delete --prefix '(.*)'; kvstore delete '(.*)'", str(refusal.value))
    store = store_of(gateways)
    await store.delete_many([key async for key, _ in store.scan(advice[1])])
    await store.delete(advice[2])
    assert await second.set("cart", "pen", nx=True)
    await asyncio.sleep(2 * CHECK_S)  # a gateway that was left running notices the change
    with pytest.raises(ResponseError, match="database 1 is"):
        await first.get("cart")


async def test_flushall_and_subscribe_choose_no_layout(pair):
    first, second = pair
    await first.flushall()
    async with first.pubsub() as hearing:
        await hearing.subscribe("news")
        await hearing.get_message(timeout=60)
        await second.publish("news", "x")
        assert (await hearing.get_message(timeout=60))["data"] == b"x"
