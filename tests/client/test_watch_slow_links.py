"""Watches of both clients on links that are slow, or break again and again."""

import asyncio
import time
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial

import pytest
from msgspec.structs import replace

import kvstore
from kvstore.client import AsyncClient, ClientCore, InProcessTransport, delays
from kvstore.client.routing import RoutingTable
from kvstore.client.transport.in_process import IN_PROCESS
from kvstore.client.watch.resets import FETCH_WAIT_S
from kvstore.client.watch.session import BACKLOG_BYTES_MAX, HEARTBEAT_TIMEOUT_S
from kvstore.node import watching
from kvstore.node.node import Node
from tests.support.key_logs import are_trimmed
from tests.support.narrow_link import NarrowLink, narrow_link
from tests.support.node_harness import HOST, running
from tests.support.virtual_time import to_virtual_thread
from tests.support.waiting import WAIT_S, until

pytestmark = [pytest.mark.virtual_time, pytest.mark.long]

LONG_VALUE = bytes(900_000)


@dataclass
class Site:
    """A node, a client beside it that writes, and a client that watches through the link."""

    node: Node
    near: AsyncClient
    link: NarrowLink
    far: kvstore.Client | AsyncClient

    async def watch(self, prefix, resume=None):
        """Start a watch, and return its `poll` as a coroutine function."""
        if isinstance(self.far, AsyncClient):
            self.opened = await self.far.watch(prefix, resume=resume).__aenter__()
            return self.opened.poll
        self.opened = await to_virtual_thread(partial(self.far.watch, prefix, resume=resume))
        return partial(to_virtual_thread, self.opened.poll)

    async def token(self, prefix):
        async with self.near.watch(prefix) as watch:
            return watch.token

    async def put_values(self, prefix, count):
        """Write keys of 10 kB, and return them."""
        keys = [f"{prefix}{n}" for n in range(count)]
        for key in keys:
            await self.near.put(key, bytes(10_000))
        return keys

    async def outdate(self, tags):
        """Make the key logs of these tags too short for earlier tokens; needs `no_log_budget`."""
        for _ in range(400):
            await self.near.put_many({f"other{tag}": 0 for tag in tags})
        await until(lambda: are_trimmed(self.node), "the key logs are trimmed")


@pytest.fixture(params=["asyncio", "blocking"])
async def site(request, monkeypatch):
    async with AsyncExitStack() as stack:
        harness = await stack.enter_async_context(running())
        link = await stack.enter_async_context(narrow_link(harness.port))
        address = f"{HOST}:{link.port}"
        url = f"kv://{address}"
        monkeypatch.setattr(delays, "QUIET_S", 2.0)
        load = RoutingTable.load

        def load_through_link(table, routes, *arguments):
            nodes = [replace(node, address=address) for node in routes.nodes]
            load(table, replace(routes, nodes=nodes), *arguments)

        monkeypatch.setattr(RoutingTable, "load", load_through_link)
        core = ClientCore([IN_PROCESS], token_aware=False)
        near = AsyncClient(core, InProcessTransport(harness.node), timeout=WAIT_S)
        await stack.enter_async_context(near)
        if request.param == "asyncio":
            far = await stack.enter_async_context(kvstore.connect_async(url, timeout=5))
        else:
            far = stack.enter_context(kvstore.connect(url, timeout=5))
        yield Site(harness.node, near, link, far)
        assert harness.raised == []


async def keys_of(poll, count):
    """Return the keys of the next events. No poll may take much longer than it is allowed to."""
    keys = []
    until = time.monotonic() + WAIT_S
    while len(keys) < count:
        before = time.monotonic()
        assert before < until, f"{len(keys)} of {count} events have arrived"
        if event := await poll(0.2):
            keys.append(event.key)
        assert time.monotonic() - before < 0.2 + FETCH_WAIT_S + 1
    return keys


async def test_a_long_value_arrives_once_and_the_delay_is_logged(site, caplog):
    poll = await site.watch("{t}")
    site.link.bytes_per_s = len(LONG_VALUE) / (HEARTBEAT_TIMEOUT_S + 2)
    await site.near.put("{t}long", LONG_VALUE)
    await site.near.put("{t}next", 1)
    assert await keys_of(poll, 2) == ["{t}long", "{t}next"]
    assert site.link.carried_bytes < 1.5 * len(LONG_VALUE)
    (message,) = caplog.messages
    assert "is slow" in message


async def test_a_backlog_that_outlasts_the_timeout_is_delivered(site):
    token = await site.token("k")
    keys = await site.put_values("k", 100)
    site.link.bytes_per_s = 150_000
    poll = await site.watch("k", token)
    assert not site.opened.missing_slots
    assert sorted(await keys_of(poll, len(keys))) == sorted(keys)


async def test_a_watch_begins_without_reading_its_whole_backlog(site):
    token = await site.token("k")
    keys = await site.put_values("k", 800)
    site.link.bytes_per_s = 10_000_000
    poll = await site.watch("k", token)
    assert site.link.carried_bytes < 3 * BACKLOG_BYTES_MAX
    assert sorted(await keys_of(poll, len(keys))) == sorted(keys)


async def test_a_resumed_watch_is_not_empty_before_its_backlog_ends(site, caplog):
    token = await site.token("k")
    keys = await site.put_values("k", 300)
    site.link.bytes_per_s = 2_000_000
    poll = await site.watch("k", token)
    polled = []
    while event := await poll(0):
        polled.append(event.key)
    assert sorted(polled) == sorted(keys)
    assert caplog.messages == []


@pytest.mark.parametrize("site", ["asyncio"], indirect=True)
async def test_the_wait_for_a_backlog_ends_with_a_warning(site, caplog):
    token = await site.token("k")
    keys = await site.put_values("k", 200)
    site.link.bytes_per_s = 150_000
    poll = await site.watch("k", token)
    begun = time.monotonic()
    polled = []
    while event := await poll(0):
        polled.append(event.key)
    assert time.monotonic() - begun == pytest.approx(5, abs=0.5)
    polled += await keys_of(poll, len(keys) - len(polled))
    assert sorted(polled) == sorted(keys)
    assert caplog.text.count("still arriving") == 1


async def test_changes_after_a_short_backlog_keep_their_values(site):
    token = await site.token("k")
    await site.near.put("k", 0)
    poll = await site.watch("k", token)
    await site.near.put("k", 1)
    await site.near.put("k", 2)
    assert [(await poll(WAIT_S)).value for _ in range(3)] == [0, 1, 2]


async def test_a_resumed_watch_may_take_the_last_place_but_no_more(site, monkeypatch):
    token = await site.token("k")
    await site.put_values("k", 200)
    monkeypatch.setattr(watching, "WATCHES_MAX", 1)
    first = await site.watch("k", token)
    with pytest.raises(kvstore.Overloaded):
        await site.watch("k", token)
    assert await first(WAIT_S)


async def test_a_backlog_gets_through_a_link_that_keeps_breaking(site):
    token = await site.token("{t}")
    keys = await site.put_values("{t}", 60)
    site.link.breaks_after_bytes = 150_000
    poll = await site.watch("{t}", token)
    assert await keys_of(poll, len(keys)) == keys


async def test_a_value_that_never_gets_through_is_logged_and_arrives_after_the_repair(site, caplog):
    poll = await site.watch("k")
    site.link.breaks_after_bytes = 300_000
    await site.near.put("k", LONG_VALUE)
    async with asyncio.timeout(WAIT_S):
        while not caplog.messages:
            assert await poll(0.2) is None
    assert "trying to subscribe" in caplog.messages[0]
    site.link.breaks_after_bytes = float("inf")
    assert await keys_of(poll, 1) == ["k"]


@pytest.mark.usefixtures("no_log_budget")
async def test_a_long_value_is_fetched_after_a_reset(site):
    token = await site.token("{t}")
    await site.near.put("{t}long", LONG_VALUE)
    await site.outdate(["{t}"])
    site.link.bytes_per_s = len(LONG_VALUE) / 4
    poll = await site.watch("{t}", token)
    assert await keys_of(poll, 2) == ["", "{t}long"]


@pytest.mark.usefixtures("no_log_budget")
@pytest.mark.parametrize(("site", "slots"), [("blocking", 1), ("asyncio", 8)], indirect=["site"])
async def test_the_keys_after_a_reset_get_through_a_link_that_keeps_breaking(site, slots):
    token = await site.token("")
    tags = [f"{{{n}}}" for n in range(slots)]
    keys = [key for tag in tags for key in await site.put_values(tag, 120 // slots)]
    await site.outdate(tags)
    keys += [f"other{tag}" for tag in tags]
    site.link.breaks_after_bytes = 300_000
    poll = await site.watch("", token)
    assert sorted(await keys_of(poll, 1 + len(keys))) == ["", *sorted(keys)]


@pytest.mark.usefixtures("no_log_budget")
@pytest.mark.parametrize("site", ["asyncio"], indirect=True)
async def test_a_cancelled_wait_does_not_restart_a_fetch(site):
    token = await site.token("{t}")
    await site.near.put("{t}long", LONG_VALUE)
    await site.outdate(["{t}"])
    site.link.bytes_per_s = len(LONG_VALUE) / 4
    poll = await site.watch("{t}", token)

    async def cancelled_poll(seconds):
        try:
            return await asyncio.wait_for(poll(WAIT_S), seconds)
        except TimeoutError:
            return None

    assert await keys_of(cancelled_poll, 2) == ["", "{t}long"]
