"""Founders that start late found only the slots that the founding document gives them (R16)."""

import asyncio
import shutil
from contextlib import AsyncExitStack
from pathlib import Path

import msgspec
import pytest

from kvstore.cluster.operations import Done, Found, Get, Operation, Put
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.topology.changes import Leave, Together, Weigh
from kvstore.cluster.topology.system_slot import owners
from kvstore.errors import SetupError
from kvstore.node.dialling import Dialler
from kvstore.node.membership.founding import NoMember, make_founding
from kvstore.node.membership.founding import ask as ask_node
from kvstore.wire.protocol import Request, RouteQuery
from tests.support.cluster_harness import SLOT_COUNT, Cluster, Site
from tests.support.node_harness import CLIENT, HOST
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.virtual_time

TIMEOUT_MS = 10_000
VALUE = msgspec.Raw(b"\x05")


async def ask(site: Site, operations: list[Operation]) -> set[type]:
    """Return the types of all answers."""
    request = Request(1, 7, 1, False, TIMEOUT_MS, 0, operations, [])
    return {type(result) for result in (await site.node.submit(request)).results}


def _has_moved(cluster: Cluster) -> bool:
    """Whether all nodes know the same topology, and all slots are where it wants them."""
    reports = [site.node.membership.report() for site in cluster.up]
    return all(report.arrived for report in reports) and len({r.topology for r in reports}) == 1


async def test_the_error_says_that_a_founders_address_is_an_http_port() -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(answer, HOST, 0) as server:
        address = f"{HOST}:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(
            SetupError, match=f"the answer from {address} did not come from a node: .*HTTP port"
        ):
            await ask_node(address, CLIENT, RouteQuery(1), Dialler())


@pytest.mark.parametrize("first_has_left", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.long
async def test_a_founder_with_an_empty_disk_ends_if_no_other_founder_remains(
    tmp_path: Path, first_has_left: bool
) -> None:
    async with AsyncExitStack() as stack:
        cluster = Cluster(tmp_path, stack)
        first, second, last = sites = [cluster.add() for _ in range(3)]
        await last.open()  # its disk gets a member id
        await last.stop()
        empty = shutil.copytree(last.directory, tmp_path / "empty")
        founders = tuple(site.address for site in sites)
        await asyncio.gather(*(site.start(founders) for site in sites))
        for site in (first, second):
            await site.stop()
            new = cluster.wiped(site)
            await new.join(last, replaces=site.name)
            await until(lambda: _has_moved(cluster), "the new node has its copies")
            if first_has_left and site is first:
                await cluster.add().join(last)
                await last.node.membership.change(Leave(new.name), TIMEOUT_MS)
                await until(lambda: len(last.topology.nodes) == 3, "the node has left")
                await new.stop()
                await until(lambda: _has_moved(cluster), "the other nodes know that")
        await last.stop()
        last.directory = empty
        with pytest.raises(NoMember, match="all other founders have been replaced"):
            async with asyncio.timeout(WAIT_S):
                await last.start(founders)


@pytest.mark.long
async def test_a_slot_that_others_have_held_is_not_founded_again(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        cluster = Cluster(tmp_path, stack)
        first, *others = sites = [cluster.add() for _ in range(5)]
        for site in sites:
            await site.open(tuple(site.address for site in sites))
        early, late = others[:2], others[2:]
        await asyncio.gather(*(site.enter() for site in (first, *early)))
        founded = owners(first.topology)

        async def led_by(present: list[Site]) -> set[int]:
            """Return the slots of which these nodes are a majority, once they lead them."""
            ids, leader_of = {site.node.id for site in present}, first.node.table.leader_of
            slots = {n for n in range(SLOT_COUNT) if len(ids.intersection(founded[n])) > 1}
            await until(lambda: all(leader_of(n) in ids for n in slots), "they lead them")
            return slots

        slots = await led_by([first, *early])
        keys = [b"%d" % n for n in range(200) if slot_of(b"%d" % n, SLOT_COUNT) in slots]
        assert await ask(first, [Put(key, VALUE) for key in keys]) == {Done}
        heavier = Together(tuple(Weigh(site.name, 900.0) for site in late))
        await first.node.membership.change(heavier, TIMEOUT_MS)
        for site in early:
            await site.stop()
        await asyncio.gather(*(site.enter() for site in late))
        await led_by([first, *late])
        for site in early:
            await site.start()
        await asyncio.gather(*(site.node.wait_ready() for site in sites))
        assert await ask(first, [Get(key) for key in keys]) == {Found}


async def open_founders(cluster: Cluster, *orders: str) -> list[Site]:
    """Open a founder for each list, in which 0 stands for the one with the lowest address."""
    sites = sorted((cluster.add() for _ in orders), key=lambda site: site.address)
    for site, order in zip(sites, orders, strict=True):
        await site.open(tuple(sites[int(digit)].address for digit in order))
    return sites


@pytest.mark.parametrize("orders", [("012", "102", "201"), ("102", "012", "201")])
@pytest.mark.long
async def test_founders_with_different_orders_found_one_cluster(tmp_path, orders) -> None:
    async with AsyncExitStack() as stack, asyncio.timeout(WAIT_S):
        sites = await open_founders(Cluster(tmp_path, stack), *orders)
        await asyncio.gather(*(site.enter() for site in sites))
        assert len({site.topology.cluster_id for site in sites}) == 1


async def test_the_first_founder_founds_beside_a_release_that_sends_no_list(tmp_path) -> None:
    async with AsyncExitStack() as stack, asyncio.timeout(WAIT_S):
        old, first = await open_founders(Cluster(tmp_path, stack), "10", "10")
        old.startup.arrival.on_founding = lambda _: make_founding(None, old.member)
        await first.enter()
        assert len(first.topology.nodes) == 2


@pytest.mark.parametrize("orders", [("01", "12", "20"), ("10", "01")])
async def test_lists_that_cannot_found_one_cluster_are_named(tmp_path, orders) -> None:
    async with AsyncExitStack() as stack, asyncio.timeout(WAIT_S):
        first, second, *_ = await open_founders(Cluster(tmp_path, stack), *orders)
        listed = ",".join(second.startup.entry.founders)
        with pytest.raises(SetupError, match=f"{second.address} has {listed}.*same --founders"):
            await first.enter()


async def test_founders_with_equal_names_are_told_the_option(tmp_path) -> None:
    async with AsyncExitStack() as stack:
        cluster = Cluster(tmp_path, stack)
        first, second = cluster.add(), cluster.add()
        second.name = first.name
        for site in cluster.sites:
            await site.open((first.address, second.address))
        with pytest.raises(SetupError, match=f"{second.address} have the same name.*--name"):
            await first.enter()


@pytest.mark.long
async def test_new_cluster_is_advised_against_once_there_is_another_machine(tmp_path) -> None:
    async with AsyncExitStack() as stack:
        cluster = Cluster(tmp_path, stack)
        (first,) = await open_founders(cluster, "0")
        await first.enter()
        near = cluster.add()
        await near.join(first)
        assert first.node.board.status().advice == []
        far = cluster.add()
        far.address = f"127.0.0.2:{far.port}"
        await far.join(first)
        assert first.node.board.status().advice == []
        await first.stop()
        await first.open(new_cluster=True)
        await first.enter()
        (advice,) = first.node.board.status().advice
        assert "started with --new-cluster" in advice
        await first.stop()
        await first.join(near)
        assert first.node.board.status().advice == []
