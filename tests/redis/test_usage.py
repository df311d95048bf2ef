"""`du` and `top` count the pages that a real gateway writes under the names of their Redis keys."""

import asyncio

import pytest

import kvstore
from kvstore.client.lowlevel import async_run_flow
from kvstore.client.usage import sizes
from kvstore.client.usage.load import Load, find_owners, sample_nodes
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.virtual_time

ITEMS = [b"x" * 500] * 100
ABOUT_ALL_ITEMS = pytest.approx(50_000, rel=0.05)


@pytest.fixture
async def store(gateways):
    (site,) = gateways.cluster.sites
    async with kvstore.connect_async(f"kv://{site.address}", timeout=WAIT_S) as client:
        yield client


async def du(store, prefix):
    return await async_run_flow(store, sizes.measure, prefix, 2)


@pytest.mark.parametrize("page_keys", [3, 1_000])
async def test_du_has_the_same_size_of_a_list_at_each_level(db, store, monkeypatch, page_keys):
    monkeypatch.setattr(sizes, "PAGE_KEYS", page_keys)
    await db.rpush("old name", *ITEMS)
    await db.rename("old name", "queue:a")
    await db.hset("hash", mapping=dict(enumerate(ITEMS[:50])))
    await db.set("text", "x" * 6_000)
    whole = await du(store, b"{redis:0}")
    assert [row.name for row in whole.groups] == ["{redis:0}kqueue:", "{redis:0}khash"]
    assert whole.total.keys == await store.count("{redis:0}")
    queue = whole.largest_keys[0]
    assert (queue.name, queue.bytes) == ("{redis:0}kqueue:a", ABOUT_ALL_ITEMS)
    assert (await du(store, b"")).largest_keys == whole.largest_keys
    deeper = await du(store, b"{redis:0}kqueue:")
    assert deeper.groups == [queue]
    assert deeper.total == sizes.Size(keys=queue.keys, bytes=queue.bytes)
    assert (await du(store, b"{redis:0}p")).total.keys == await store.count("{redis:0}p")


async def test_du_names_a_long_string_of_a_spread_database(gateways, store):
    db = await gateways.client(await gateways.open(spread=frozenset({0})))
    await db.set("photo", bytes(2_000_000))
    largest = (await du(store, b"")).largest_keys[0]
    assert largest.name.endswith("}kphoto")
    assert largest.bytes == pytest.approx(2_000_000, rel=0.05)


async def test_the_pages_of_a_replaced_list_do_not_count_for_its_name(db, store):
    await db.rpush("jobs", *ITEMS)
    await store.put("{redis:0}kjobs", b"short")
    assert (await du(store, b"{redis:0}kjobs")).total.keys == 1
    assert (await du(store, b"")).total.bytes == ABOUT_ALL_ITEMS


async def test_top_counts_the_pages_of_a_list(gateways, db, store):
    taking = asyncio.ensure_future(async_run_flow(store, sample_nodes))
    await until(lambda: gateways.cluster.sites[0].node.sampler.is_on, "sampling")
    await db.rpush("jobs", *ITEMS)
    samples = await taking
    load = Load(order="bytes")
    load.add(samples, await async_run_flow(store, find_owners, samples))
    (busiest,) = load.report(1).keys
    assert (busiest.name, busiest.bytes_per_s) == ("{redis:0}kjobs", ABOUT_ALL_ITEMS)
