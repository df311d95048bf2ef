"""Many clients at the same moment: their changes need not fit into one batch."""

import asyncio

import pytest

from kvstore.system.resources import open_files_limits

pytestmark = pytest.mark.virtual_time


@pytest.fixture
async def db(gateways):
    return await gateways.client(await gateways.open(), max_connections=2_000)


@pytest.mark.long
async def test_many_clients_store_long_values_at_once(db):
    long = b"x" * 1_000_000
    await asyncio.gather(*[db.set(f"text{n}", long) for n in range(20)])
    await asyncio.gather(*[db.append(f"text{n}", b"y") for n in range(20)])
    assert await db.strlen("text19") == 1_000_001
    await asyncio.gather(*[db.lpush("jobs", long) for _ in range(20)])
    assert await db.llen("jobs") == 20
    await asyncio.gather(*[db.publish("news", long) for _ in range(4)])


@pytest.mark.skipif(open_files_limits()[1] < 3_000, reason="needs `ulimit -Hn` of 3,000 or more")
@pytest.mark.long
async def test_many_clients_change_keys_that_the_gateway_does_not_know(db):
    assert await asyncio.gather(*[db.incr(f"n{n}") for n in range(1_200)]) == [1] * 1_200


async def test_long_items_do_not_stay_in_memory(gateways, db):
    for _ in range(5):
        await db.rpush("jobs", b"x" * 500_000)
    assert len(await db.lrange("jobs", 0, -1)) == 5
    realm = await gateways.servers[0].gateway.realm()
    cache = realm.database(0).partition([])._page_cache
    assert sum(node.long_bytes for _, node in cache.pages.values()) < 10_000
