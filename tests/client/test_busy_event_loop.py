"""An asyncio client does not blame a node for delays of its own."""

import asyncio
import time

import pytest
import uvloop

from kvstore.client.aio import AsyncClient
from kvstore.client.core import ClientCore
from kvstore.client.transport.streams import StreamTransport
from kvstore.errors import OutcomeUnknown, Unavailable
from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


def compute(seconds):
    """Let time pass within one iteration of the event loop."""
    asyncio.get_running_loop().elapsed_ns += int(seconds * 1e9)


@pytest.fixture
def node():
    with FakeCluster(1) as fake:
        yield fake


@pytest.fixture
def core(node):
    return ClientCore(node.addresses)


@pytest.fixture
async def db(node, core):
    transport = StreamTransport(connect_timeout=60, in_flight_max=1)
    async with AsyncClient(core, transport, timeout=60) as client:
        await client.put("key", 0)
        node.requests.clear()
        yield client


@pytest.mark.parametrize("earlier_timer_is_due", [False, True])
async def test_a_request_that_leaves_late_is_sent_once(db, node, earlier_timer_is_due):
    put = asyncio.create_task(db.put("key", 1))
    if earlier_timer_is_due:
        compute(1)
    await asyncio.sleep(0)  # the request is queued, but not written
    compute(2)
    await put
    assert [each.request.retry for each in node.requests] == [False]


@pytest.mark.long
def test_a_request_that_leaves_late_is_sent_once_on_uvloop(node, core):
    """Unlike asyncio, uvloop runs due timers before the callbacks that are already queued."""
    keys = [f"key-{number}" for number in range(1_000)]

    def block_the_loop():
        time.sleep(1.5)

    async def main():
        transport = StreamTransport(connect_timeout=60)
        async with AsyncClient(core, transport, timeout=60) as db:
            # The put must set the connection's timer. So the first timer has to pass, and the
            # next request needs a longer timeout than the put.
            await db.get_many(keys)
            (connection,) = transport._connections.values()
            await until(lambda: connection._timer is None, "the first timer has passed")
            await db.get_many(keys)
            node.requests.clear()
            put = asyncio.create_task(db.put("key", 1))
            await asyncio.sleep(0)
            block_the_loop()
            await put

    uvloop.run(main())
    assert [each.request.retry for each in node.requests] == [False]


@pytest.fixture
async def unanswered(db, node):
    """A call that holds the client's only permit."""
    node.faults.append(lambda _: "silent")
    call = asyncio.create_task(db.get("key"))
    await until(lambda: node.requests, "the node has the request")
    yield call
    call.cancel()


async def test_an_attempt_that_waited_for_a_permit_keeps_its_timeout(db, node, unanswered):
    put = asyncio.create_task(db.put("key", 1))
    await asyncio.sleep(0.1)
    unanswered.cancel()
    await put
    first, second = node.requests
    assert second.request.timeout_ms == first.request.timeout_ms


async def test_a_call_without_a_permit_does_not_make_the_client_avoid_a_node(db, core, unanswered):
    with pytest.raises(Unavailable, match="calls under way"):
        await db.put("key", 1, timeout=0.1)
    assert not core.table.avoided


async def test_the_error_names_the_limit_although_other_calls_have_ended(db, unanswered):
    put = asyncio.create_task(db.put("key", 1, timeout=0.1))
    await asyncio.sleep(0)  # the put waits for a permit
    compute(0.2)
    await asyncio.sleep(0)  # its timer fires in this iteration
    unanswered.cancel()
    with pytest.raises(Unavailable, match="has 1 calls under way"):
        await put


async def test_a_write_is_not_sent_after_its_deadline(db, node):
    put = asyncio.create_task(db.put("key", 1, timeout=1))
    await asyncio.sleep(0)  # the request is queued, but not written
    compute(2)
    with pytest.raises(Unavailable, match="event loop was busy; nothing was written"):
        await put
    assert await db.get("key") == 0


async def test_a_write_that_was_sent_is_never_reported_as_unsent(node, core):
    async with AsyncClient(core, StreamTransport(connect_timeout=60), timeout=60) as db:
        await db.put("key", 0)
        node.faults.append(lambda _: "silent")
        put = asyncio.create_task(db.put("key", 1, timeout=0.2))
        await until(lambda: len(node.requests) == 2, "the node has the request")
        get = asyncio.create_task(db.get("other"))
        await asyncio.sleep(0)  # the get is queued, but not written
        compute(0.3)
        with pytest.raises(OutcomeUnknown):
            await put
        assert await get is None
