"""Objects of ended connections and requests are freed at once.

A node collects reference cycles once in days, if ever (`kvstore.server.process.GC_THRESHOLD`). If
each caller left a cycle, its memory would stay in use.
"""

import asyncio
import gc
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager

import aiohttp
import pytest

import kvstore
from kvstore.cluster.operations import Get
from kvstore.wire.frames import encode_frame
from kvstore.wire.protocol import FROM_NOW, Watch
from tests.support.node_harness import HOST, SLOT_COUNT, Harness, running
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

TIMES = 3


@pytest.fixture
async def harness() -> AsyncIterator[Harness]:
    async with running() as harness:
        yield harness


@contextmanager
def rings() -> Iterator[Counter[str]]:
    """Yield a counter that in the end has the types of our objects that only the collector
    found."""
    found: Counter[str] = Counter()
    while gc.collect():  # the garbage of an earlier simulation takes several passes
        pass
    gc.disable()
    try:
        yield found
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        types = [type(garbage) for garbage in gc.garbage]
        found.update(t.__qualname__ for t in types if t.__module__.startswith("kvstore"))
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()


async def client(harness: Harness) -> None:
    async with harness.client() as wire:
        await wire.ask([Get(b"k")])


async def half_a_frame(harness: Harness) -> None:
    async with harness.client() as wire:
        await wire.send_bytes(encode_frame(Watch(b"", [0], [FROM_NOW]))[:-1])


async def watch(harness: Harness) -> None:
    async with harness.client() as wire:
        await wire.send(Watch(b"", list(range(SLOT_COUNT)), [FROM_NOW] * SLOT_COUNT))
        await wire.receive()


async def watch_by_the_library(harness: Harness) -> None:
    async with kvstore.connect_async(f"kv://{HOST}:{harness.port}") as db, db.watch("k") as events:
        await db.put("k", 1)
        assert await events.poll(60)


async def http(harness: Harness) -> None:
    url = f"http://{HOST}:{harness.http_port}/v1/kv/k"
    async with aiohttp.ClientSession() as session:
        async with session.put(url, data=b"v") as answer:
            assert answer.ok
        async with session.get(f"{url}/nothing") as answer:
            assert answer.status == 404


async def http_watch(harness: Harness) -> None:
    url = f"http://{HOST}:{harness.http_port}/v1/watch?prefix=k"
    async with aiohttp.ClientSession() as session, session.get(url) as answer:
        await answer.content.readany()


@pytest.mark.parametrize(
    "caller",
    [
        client,
        half_a_frame,
        watch,
        watch_by_the_library,
        http,
        pytest.param(http_watch, marks=pytest.mark.long),
    ],
)
async def test_a_closed_connection_leaves_no_reference_cycles(
    harness: Harness, caller: Callable[[Harness], Awaitable[None]]
) -> None:
    async def come_and_go() -> None:
        await caller(harness)
        await until(
            lambda: (
                not (
                    harness.node.port.connections
                    or harness.node.watching.count
                    or harness.metrics.http.open["http"]
                )
            ),
            "it is gone",
        )
        await asyncio.sleep(0)

    await come_and_go()  # the first run makes objects that stay
    with rings() as found:
        for _ in range(TIMES):
            await come_and_go()
    assert not found
