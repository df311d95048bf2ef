"""FLUSHDB ends what it has begun, and spares what is written after its answer."""

import asyncio

import pytest

from kvstore.redis.execution import flushes
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


class Hold:
    """Lets the first flush wait before it deletes anything."""

    def __init__(self, monkeypatch):
        self.reached, self.over = asyncio.Event(), asyncio.Event()
        delete = flushes._delete

        async def held(*arguments, **options):
            if not self.reached.is_set():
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
    for session in list(gateway.sessions.values()):
        session.close()  # like a reset: after a mere end of input, the session awaits the flush
    await until(lambda: not gateway.sessions, "the client has gone")
    hold.over.set()
    await gateways.servers[0].close()
    assert await (await gateways.client(await gateways.open())).dbsize() == 0


async def test_async_answers_when_no_gateway_has_a_key(gateways, db, hold):
    other = await gateways.client(await gateways.open())
    flushing = asyncio.create_task(db.flushdb(asynchronous=True))
    await hold.reached.wait()
    await asyncio.wait([flushing], timeout=0.5)  # time for an answer that comes too early
    assert not flushing.done()
    hold.over.set()
    await flushing
    assert await other.dbsize() == 0


async def test_a_flush_that_was_given_up_spares_what_follows_its_retry(gateways, db, hold):
    first = asyncio.create_task(db.flushdb())
    await hold.reached.wait()
    first.cancel()

    async def retry():
        await db.flushdb()
        await db.set(1, "new")

    retrying = asyncio.create_task(retry())
    await asyncio.wait([retrying], timeout=1)  # time to overtake the first
    hold.over.set()
    await retrying
    await gateways.servers[0].close()
    assert await (await gateways.client(await gateways.open())).get(1) == b"new"
