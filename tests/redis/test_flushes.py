"""FLUSHDB ends what it has begun, and spares what is written after its answer."""

from __future__ import annotations

import asyncio

import pytest

from kvstore.redis import flushes
from tests.support.waiting import until


class Hold:
    """Lets a flush wait before it deletes anything."""

    def __init__(self, monkeypatch):
        self.reached, self.over = asyncio.Event(), asyncio.Event()
        delete = flushes._delete

        async def held(*arguments, **options):
            self.reached.set()
            await self.over.wait()
            await delete(*arguments, **options)

        monkeypatch.setattr(flushes, "_delete", held)


@pytest.fixture
async def hold(db, monkeypatch):
    await db.mset(dict.fromkeys(range(1_200), 5))
    held = Hold(monkeypatch)
    yield held
    held.over.set()


async def test_a_flush_goes_on_without_its_client(gateways, db, hold):
    gateway = gateways.servers[0].gateway
    flushing = asyncio.create_task(db.flushdb())
    await hold.reached.wait()
    flushing.cancel()
    await until(lambda: not gateway.sessions, "the client has gone")
    hold.over.set()
    await gateways.servers[0].close()
    assert await (await gateways.client(await gateways.open())).dbsize() == 0


async def test_async_answers_first_and_spares_later_writes(gateways, db, hold):
    other = await gateways.client(await gateways.open())
    await db.flushdb(asynchronous=True)
    assert await db.get(1) is None
    assert await db.incr(2) == 1
    assert await db.eval("return {redis.call('EXISTS', 4), redis.call('DBSIZE')}", 0) == [0, 1]
    await other.set(3, "new")
    hold.over.set()
    assert sorted(await db.keys()) == sorted(await other.keys()) == [b"2", b"3"]
    assert await other.mget(1, 2, 3) == [None, b"1", b"new"]
