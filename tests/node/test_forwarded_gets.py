"""A node forwards gets with its own confirmation, so the primary asks no third node (rule 6)."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.cluster.operations import Absent, Code, Failed, Found, Get, Put
from kvstore.cluster.placement.slots import slot_of
from kvstore.node.routing.pending_request import LocalCall
from kvstore.security.access import EVERYTHING, Access
from kvstore.wire.protocol import Request
from tests.support.cluster_harness import running_cluster
from tests.support.node_harness import SLOT_COUNT, working
from tests.support.raw_requests import RAW, ask, key_led_by, wait_balanced

pytestmark = pytest.mark.virtual_time


async def test_a_forwarded_get_asks_no_third_node(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        await wait_balanced(cluster)
        one, other, _ = cluster.sites
        key = key_led_by(other)
        await ask(other, Put(key, RAW))
        reads = other.node.table.reads
        before = reads._number
        assert isinstance((await ask(one, Get(key))).results[0], Found)
        both = Request(1, 7, 1, False, 5_000, 0, [Get(key), Get(key)], [])
        assert [*map(type, (await one.node.submit(both)).results)] == [Found, Found]
        assert reads._number == before, "no question was asked"
        await ask(other, Get(key))
        assert reads._number > before


@pytest.mark.long
async def test_an_eventual_get_needs_neither_the_router_nor_another_node(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        await wait_balanced(cluster)
        one, other, _ = cluster.sites
        key = key_led_by(other)
        await ask(other, Put(key, RAW))
        for site, kinds in ((other, {Found}), (one, {Found, Absent})):
            call = LocalCall(asyncio.get_running_loop())
            request = Request(1, 7, 1, False, 5_000, 0, [Get(key, eventual=True)], [])
            assert site.node.gets.try_serve(call, [request])
            assert type(call.response.result().results[0]) in kinds, "it was answered at once"
        mixed = Request(1, 7, 1, False, 5_000, 0, [Get(key, eventual=True), Get(key)], [])
        assert not other.node.gets.try_serve(LocalCall(asyncio.get_running_loop()), [mixed])


async def test_a_node_that_has_stopped_serving_answers_no_forwarded_get(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        await wait_balanced(cluster)
        one, other, _ = cluster.sites
        key = key_led_by(other)
        slot = slot_of(key, other.node.table.slot_count - 1)
        votes = one.node.table.reads.vote(other.node.id, [slot])
        assert votes
        request = Request(1, 7, 1, False, 5_000, 1, [Get(key)], [], confirmed=votes)
        link: Any = SimpleNamespace(access=EVERYTHING, node=one.node.id)
        other.node.gets.close()
        assert not other.node.gets.try_serve(link, [request])


async def test_a_client_cannot_confirm() -> None:
    """Otherwise its gets would miss the check of what the client may read."""
    async with working() as site:
        (connection,) = site.harness.node.port._connections
        connection.access = Access("reader", read=(b"a:",))
        slot = site.harness.node.table.slots[slot_of(b"before", SLOT_COUNT)]
        assert slot is not None
        confirmed = slot.promised.round.to_bytes(4, "little")
        (result,) = await site.good.ask([Get(b"before")], confirmed=confirmed)
        assert isinstance(result, Failed)
        assert result.code is Code.FORBIDDEN
