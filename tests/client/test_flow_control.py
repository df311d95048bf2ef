"""What the asyncio client's flow control does with each kind of reply. The test is the node."""

import asyncio

import pytest
from msgspec.structs import replace

from kvstore.client.exchange import Broken, NotSent, Send, TimedOut
from kvstore.client.transport.flow_control import FlowControl
from kvstore.cluster.old_forms import NODE_OVERLOADED
from kvstore.cluster.operations import Absent, Code, Done, Failed, Get, Incr
from kvstore.wire.protocol import Request, Response
from tests.client.test_busy_event_loop import compute
from tests.support.client_bench import COMMITTED, NEWER

pytestmark = pytest.mark.virtual_time

DONE = Done(NEWER)
REFUSAL = Failed(Code.OVERLOADED, f"{NODE_OVERLOADED}: it lacks CPU time", retry_after_ms=50)


def write(operations=1, address="a:1"):
    request = Request(
        id=1,
        client=1,
        number=1,
        retry=False,
        timeout_ms=500,
        hops=0,
        ops=[Incr(b"key", 1)] * operations,
        seen=[COMMITTED] * operations,
    )
    return Send(address, request, is_attempt=True)


class Harness:
    """A client with few permits. `sent` has the future of each delivered request."""

    def __init__(self, permits=1):
        self.loop = asyncio.get_running_loop()
        self.control = FlowControl(permits, self.loop.time, is_shared=False)
        self.control.back_off()
        self.sent = []

    def deliver(self, send, deadline):
        self.sent.append(self.loop.create_future())
        return self.sent[-1]

    async def start(self, *sends, timeout=30):
        deadline = self.loop.time() + timeout
        task = asyncio.create_task(self.control.exchange([*sends], deadline, self.deliver))
        await asyncio.sleep(0.001)
        return task

    async def reply(self, index, reply):
        self.sent[index].set_result(Response(1, reply, {}) if type(reply) is list else reply)
        await asyncio.sleep(0.001)

    def used_permits(self):
        return sum(node.permits.used for node in self.control.values())


async def test_a_refused_request_is_sent_again_after_its_pause():
    client = Harness()
    call = await client.start(write(2))
    await client.reply(0, [REFUSAL, REFUSAL])
    assert len(client.sent) == 1
    await asyncio.sleep(0.05)
    await client.reply(1, [DONE, DONE])
    assert (await call)[0].results == [DONE, DONE]
    assert client.used_permits() == 0


async def test_a_request_of_which_a_part_was_executed_is_not_sent_again():
    """It is not marked as a retry, so the node would execute that part twice."""
    client = Harness()
    call = await client.start(write(2))
    await client.reply(0, [DONE, REFUSAL])
    await asyncio.sleep(1)
    assert len(client.sent) == 1
    assert (await call)[0].results == [DONE, REFUSAL]


async def test_a_batch_that_has_waited_returns_a_permit_for_each_of_its_requests():
    client = Harness()
    first = await client.start(write())
    batch = await client.start(write(), write(), write(), write(address="b:1"))
    await client.reply(0, [DONE])
    assert client.used_permits() == 4
    for index in range(1, 5):
        await client.reply(index, [DONE])
    await asyncio.gather(first, batch)
    assert client.used_permits() == 0


FAILURES = [TimedOut("no answer"), Broken("no answer"), NotSent.slow_to_connect("a:1")]


@pytest.mark.parametrize("failure", FAILURES, ids=lambda failure: type(failure).__name__)
@pytest.mark.parametrize(
    ("running_s", "pauses_s", "has_failed"),
    [(0.8, [], True), (0.1, [0.9], False), (0.6, [0.9], True), (0, [0.3] * 3, True)],
)
async def test_calls_leave_the_line_of_a_silent_node_but_not_for_a_pause_of_the_client(
    failure, running_s, pauses_s, has_failed
):
    client = Harness()
    first = await client.start(write())
    waiting = await client.start(write())
    await asyncio.sleep(running_s)
    for pause_s in pauses_s:
        compute(pause_s)
        await asyncio.sleep(0.001)
    await client.reply(0, failure)
    assert await first == [failure]
    assert waiting.done() == has_failed
    assert len(client.sent) == (1 if has_failed else 2)
    waiting.cancel()


async def test_calls_leave_the_line_at_once_if_the_connection_is_refused():
    client = Harness()
    first = await client.start(write())
    waiting = await client.start(write())
    await client.reply(0, NotSent("connection refused"))
    await first
    assert await waiting == [NotSent("a:1 has not served earlier requests")]


@pytest.mark.parametrize(
    ("waited_s", "is_overloaded", "is_written"),
    [(4.4, True, False), (4.0, True, True), (4.4, False, True)],
)
async def test_an_update_whose_read_has_used_up_its_time_does_not_write_to_an_overloaded_node(
    waited_s, is_overloaded, is_written
):
    client = Harness(permits=2)
    ahead = [await client.start(write()), await client.start(write())]
    deadline = client.loop.time() + 5

    async def update():
        read = replace(write(), frame=replace(write().frame, ops=[Get(b"key")], seen=[]))
        await client.control.exchange([read], deadline, client.deliver)
        return await client.control.exchange([write()], deadline, client.deliver)

    call = asyncio.create_task(update())
    await asyncio.sleep(waited_s)
    for task in ahead:
        task.cancel()
    await asyncio.sleep(0.001)
    if is_overloaded:
        client.control["a:1", False, "single"].permits.note_refusal(client.loop.time(), took_s=0)
    await client.reply(2, [Absent()])
    assert len(client.sent) == (4 if is_written else 3)
    if is_written:
        await client.reply(3, [DONE])
    (reply,) = await call
    assert type(reply) is (Response if is_written else NotSent)
    assert client.used_permits() == 0
