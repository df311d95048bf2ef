"""In an outage the error of a transaction names the outage, also on a busy key."""

import asyncio

import pytest

import kvstore
from kvstore.client.aio import AsyncClient
from kvstore.client.core import ClientCore
from kvstore.client.transport.in_process import IN_PROCESS, InProcessTransport
from kvstore.cluster.operations import Atomic, Code, Failed, Get
from kvstore.wire.protocol import Request, Response
from tests.support.node_harness import running

pytestmark = pytest.mark.virtual_time

NO_QUORUM = Failed(Code.UNAVAILABLE, "the slot has no quorum", 200)
DISK_FULL = Failed(Code.OVERLOADED, "the disk of this node is full", 200)


class Outage:
    """A transport to a real node, which refuses some kinds of operations."""

    def __init__(self, transport):
        self._transport = transport
        self.refused, self.failure = (), NO_QUORUM

    async def exchange(self, sends, deadline):
        frame = sends[0].frame
        if isinstance(frame, Request) and isinstance(frame.ops[0], self.refused):
            return [Response(frame.id, [self.failure] * len(frame.ops), {})]
        return await self._transport.exchange(sends, deadline)


@pytest.fixture
async def outage():
    async with running() as harness:
        yield Outage(InProcessTransport(harness.node))


@pytest.fixture
def db(outage):
    return AsyncClient(ClientCore([IN_PROCESS], token_aware=False), outage, timeout=60)


async def add(tx):
    tx.put("n", await tx.get("n", 0) + 1)


@pytest.mark.parametrize(
    ("failure", "error_class"), [(NO_QUORUM, kvstore.Unavailable), (DISK_FULL, kvstore.Overloaded)]
)
@pytest.mark.parametrize("timeout", [0.5, 3])
async def test_callers_in_the_waiting_line_get_the_error_of_the_outage(
    db, outage, failure, error_class, timeout
):
    outage.refused, outage.failure = Atomic, failure
    calls = [db.transact(add, timeout=timeout) for _ in range(6)]
    for error in await asyncio.gather(*calls, return_exceptions=True):
        assert type(error) is error_class
        assert failure.detail in str(error)


async def test_callers_behind_a_read_that_fails_get_the_error_of_the_outage(db, outage):
    """All lose against the first caller, and the outage begins before they read again."""
    have_read = asyncio.Barrier(7)

    async def add_together(tx):
        await add(tx)
        await have_read.wait()

    async def win():
        await db.transact(add_together)
        outage.refused = Get

    async def lose(tx):
        await add_together(tx)
        await asyncio.wait([winner])

    winner = asyncio.create_task(win())
    calls = [db.transact(lose, timeout=3) for _ in range(6)]
    for error in await asyncio.gather(*calls, return_exceptions=True):
        assert isinstance(error, kvstore.Unavailable)
        assert NO_QUORUM.detail in str(error)


async def test_an_earlier_conflict_does_not_hide_the_outage(db, outage):
    async def lose(tx):
        await add(tx)
        with tx.outside():
            await db.put("n", 5)
        outage.refused = Get

    with pytest.raises(kvstore.DeadlineExceeded, match=r"no quorum.*other writers were faster"):
        await db.transact(lose, timeout=1)
