"""Reads of many keys see one point in time, although a node serves them in slices."""

import asyncio
from contextlib import asynccontextmanager
from itertools import count
from unittest.mock import AsyncMock

import pytest

pytestmark = pytest.mark.virtual_time


@asynccontextmanager
async def rewritten(client, names, length=1):
    """Keep setting all keys to one new value."""
    stop = asyncio.Event()

    async def write():
        for number in count():
            await client.mset(dict.fromkeys(names, b"%0*d" % (length, number)))
            if stop.is_set():
                return

    await client.mset(dict.fromkeys(names, "first"))
    writer = asyncio.create_task(write())
    try:
        yield
    finally:
        stop.set()
        await writer


async def with_mget(db, names):
    return await db.mget(names)


async def in_multi(db, names):
    async with db.pipeline() as pipe:
        for name in names:
            pipe.get(name)
        return await pipe.execute()


async def in_script(db, names):
    return await db.eval("return redis.call('MGET', unpack(KEYS))", len(names), *names)


@pytest.mark.long
@pytest.mark.parametrize("read", [with_mget, in_multi, in_script])
@pytest.mark.parametrize(
    ("changing", "absent", "length"), [(8, 1_200, 1), (900, 0, 1), (4, 0, 300_000)]
)
async def test_a_large_read_sees_all_of_a_write_or_nothing(
    gateways, db, read, changing, absent, length
):
    names = [f"key:{number}" for number in range(changing + absent)]
    async with rewritten(await gateways.client(await gateways.open()), names[:changing], length):
        for _ in range(3):
            assert len(set((await read(db, names))[:changing])) == 1


async def test_a_large_read_of_a_few_busy_keys_delays_no_writer(gateways, db):
    names = [f"key:{number}" for number in range(900)]
    await db.mset(dict.fromkeys(names, 0))
    (store,) = gateways.servers[0].gateway.stores
    async with rewritten(await gateways.client(await gateways.open()), names[:8]):
        batches = store.batches
        assert len(set((await db.mget(names))[:8])) == 1
        assert store.batches == batches


async def test_one_busy_value_of_any_size_needs_no_validation(gateways, db):
    names = [f"key:{number}" for number in range(3)]
    await db.mset(dict.fromkeys(names, bytes(300_000)))
    other = await gateways.client(await gateways.open())
    await other.set(names[0], bytes(300_001))
    (store,) = gateways.servers[0].gateway.stores
    batches = store.batches
    assert [*map(len, await db.mget(names))] == [300_001, 300_000, 300_000]
    assert store.batches == batches


async def test_usual_reads_need_one_request(gateways, db):
    names = [f"key:{number}" for number in range(500)]
    await db.mset(dict.fromkeys(names, 0))
    (store,) = gateways.servers[0].gateway.stores
    read = store.read_snapshot = AsyncMock(wraps=store.read_snapshot)
    batches = store.batches
    await db.mget(names)
    await db.mget([*names[:100], "absent"])
    assert len([call for call in read.call_args_list if len(call.args[0]) > 1]) == 2
    assert store.batches == batches


@pytest.mark.long
async def test_a_read_may_have_more_keys_than_a_batch(db):
    await db.set("key:7", 1)
    assert await db.exists(*[f"key:{number}" for number in range(12_000)]) == 1
