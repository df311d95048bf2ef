"""The limit on the data of one answer covers reads that are forwarded, or routed again."""

import asyncio

import msgspec
import pytest

from kvstore.cluster.operations import Found, Get, Put
from kvstore.node.routing import answer_limits
from kvstore.node.routing.pending_request import NO_ROOM
from kvstore.wire.protocol import Request
from tests.support.cluster_harness import running_cluster

pytestmark = pytest.mark.virtual_time


def request_of(ops):
    return Request(
        id=1, client=1, number=1, retry=False, timeout_ms=5_000, hops=0, ops=ops, seen=[]
    )


async def test_a_request_collects_one_full_answer_however_many_nodes_it_asks(tmp_path, monkeypatch):
    keys = [b"%d" % number for number in range(30)]
    value = msgspec.Raw(msgspec.msgpack.encode(bytes(600)))
    async with running_cluster(tmp_path, "a", "b", "c") as cluster:
        node = cluster.sites[0].node
        await node.submit(request_of([Put(key, value) for key in keys]))
        monkeypatch.setattr(answer_limits, "ANSWER_BYTES_MAX", 1_000)
        for first in range(10):  # the first keys are local in some rounds, and forwarded in others
            response = await node.submit(request_of([*map(Get, keys[first:])]))
            assert [*map(type, response.results[:2])] == [Found, Found]
            served = [result for result in response.results if result != NO_ROOM]
            assert len(served) <= 4  # two local reads may end after the forwarded ones


async def test_reads_that_have_waited_for_a_leader_count_too(tmp_path, monkeypatch):
    keys = [b"%d" % number for number in range(30)]
    value = msgspec.Raw(msgspec.msgpack.encode(bytes(600)))
    async with running_cluster(tmp_path, "a") as cluster:
        node = cluster.sites[0].node
        await node.submit(request_of([Put(key, value) for key in keys]))
        monkeypatch.setattr(answer_limits, "ANSWER_BYTES_MAX", 1_000)
        with monkeypatch.context() as without_leaders:
            without_leaders.setattr(type(node.table), "submit", lambda _, calls: calls)
            ops = [*map(Get, keys), Put(b"w", value)]  # gets alone would bypass the router
            reading = asyncio.create_task(node.submit(request_of(ops)))
            await asyncio.wait([reading], timeout=0.1)
        response = await reading
    served = [result for result in response.results[:-1] if result != NO_ROOM]
    assert [*map(type, served)] == [Found, Found]
