"""Nodes that come back at other addresses."""

import asyncio
import shutil
from pathlib import Path

import pytest

from kvstore.client import connect_async
from kvstore.cluster.topology.system_slot import voters
from kvstore.errors import SetupError
from tests.support.cluster_harness import Cluster, Site, running_cluster
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


def knows(site: Site, moved: Site) -> bool:
    """Whether a node knows both addresses of another one."""
    listed = site.topology.node(moved.node.id)
    assert listed is not None
    return (listed.address, listed.http_address) == (moved.address, moved.http_address)


async def all_know(cluster: Cluster, moved: Site) -> None:
    """Wait until all nodes know the addresses of one, and have a link to it."""
    for site in cluster.up:
        await until(lambda site=site: knows(site, moved), "the new addresses are known")
    for site in cluster.up:
        if site is not moved:
            await until(lambda site=site: site.node.peers.is_up(moved.node.id), "they are linked")


@pytest.mark.long
async def test_a_node_comes_back_at_a_new_address(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        before, other, _ = cluster.sites
        async with connect_async(f"kv://{before.address},{other.address}", timeout=20) as db:
            await db.put("k", 1)
            await before.stop()
            after = cluster.moved(before)
            await after.start()
            await all_know(cluster, after)
            assert await db.get("k") == 1  # a client that was running goes on
        async with connect_async(f"kv://{after.address}", timeout=20) as db:
            assert await db.get("k") == 1
        await after.stop()
        await after.start()  # as after any restart
        await until(lambda: not after.node.board.not_ready_reason(), "it serves")


@pytest.mark.long
async def test_a_new_http_address_alone_becomes_known(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        site = cluster.sites[0]
        await site.stop()
        site.http_address = f"localhost:{site.http_address.rpartition(':')[2]}"
        await site.start()
        await all_know(cluster, site)


@pytest.mark.long
@pytest.mark.parametrize("restored", [False, True])
async def test_a_cluster_keeps_its_data_when_all_nodes_have_new_addresses(
    tmp_path: Path, restored: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        before = cluster.sites[:]
        async with connect_async(f"kv://{before[0].address}", timeout=20) as db:
            await db.put("k", 1)
        for site in before:
            await site.stop()
        after = [cluster.moved(site) for site in before]
        addresses = tuple(site.address for site in after)
        for site in after:
            await site.start(addresses, restored=restored)
        assert "list those in the founders or join setting" in caplog.text
        for site in after:
            await all_know(cluster, site)
        async with connect_async(f"kv://{after[2].address}", timeout=20) as db:
            assert await db.get("k") == 1


@pytest.mark.long
async def test_nodes_with_new_addresses_find_each_other_through_the_one_that_all_know(
    tmp_path: Path,
) -> None:
    """It decides nothing itself: the nodes that vote on the topology must reach each other."""
    async with running_cluster(tmp_path, "", "", "", "") as cluster:
        before = cluster.sites[:]
        deciding = voters(before[0].topology)
        for site in before:
            await site.stop()
        after = [cluster.moved(site) for site in before]
        (known,) = [
            new for new, old in zip(after, before, strict=True) if old.node.id not in deciding
        ]
        for site in after:
            await site.open(join=known)
        await asyncio.gather(*(site.enter() for site in after))
        for site in after:
            await all_know(cluster, site)


@pytest.mark.long
async def test_a_copy_of_a_running_node_is_refused(tmp_path: Path) -> None:
    """Two nodes with one identity could confirm a write that no other node has."""
    async with running_cluster(tmp_path, "", "", "") as cluster:
        original = cluster.sites[0]
        await original.stop()
        copy = cluster.moved(original)
        copy.directory = tmp_path / "copy"
        shutil.copytree(original.directory, copy.directory)
        await original.start()
        for restored in (False, True):
            with pytest.raises(SetupError, match=f"'n1' still runs at {original.address}"):
                await copy.start(restored=restored)
            await copy.stop()


@pytest.mark.long
async def test_a_node_is_refused_at_the_address_of_another_one(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        first, second, _ = cluster.sites
        await first.stop()
        wrong = cluster.moved(first)
        wrong.address = second.address  # an error in its settings: it listens elsewhere
        with pytest.raises(SetupError, match=f"node 'n2' runs at {second.address}"):
            await wrong.start()


@pytest.mark.long
@pytest.mark.parametrize("count", [2, 3])
async def test_nodes_can_exchange_their_addresses(tmp_path: Path, count: int) -> None:
    """The third of three nodes may go on meanwhile, although it cannot decide anything alone."""
    async with running_cluster(tmp_path, "", "", "") as cluster:
        async with connect_async(f"kv://{cluster.sites[0].address}", timeout=20) as db:
            await db.put("k", 1)
        moving = cluster.sites[:count]
        for site in moving:
            await site.stop()
        places = [(site.port, site.address, site.http_address) for site in moving]
        for site, place in zip(moving, [*places[1:], places[0]], strict=True):
            site.port, site.address, site.http_address = place
        founders = tuple(site.address for site in cluster.sites)
        await asyncio.gather(*(site.start(founders) for site in moving))
        for site in moving:
            await all_know(cluster, site)
        async with connect_async(f"kv://{cluster.sites[0].address}", timeout=20) as db:
            assert await db.get("k") == 1


@pytest.mark.long
async def test_two_nodes_that_moved_need_only_know_the_third(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        moving = cluster.sites[:2]
        for site in moving:
            await site.stop()
        moved = [cluster.moved(site) for site in moving]
        await asyncio.gather(*(site.start() for site in moved))
        for site in moved:
            await all_know(cluster, site)


@pytest.mark.long
async def test_two_nodes_that_moved_tell_the_third_when_it_is_back(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        *moving, third = cluster.sites
        for site in (*moving, third):
            await site.stop()
        moved = [cluster.moved(site) for site in moving]
        await asyncio.gather(*(site.start() for site in moved))
        await third.start()
        for site in moved:
            await all_know(cluster, site)


@pytest.mark.long
async def test_another_node_at_an_address_is_not_taken_for_the_one_that_was_there(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A name may lead to a former address for a while, where another node runs by now."""
    async with running_cluster(tmp_path, "", "", "") as cluster:
        first, second, third = cluster.sites
        peers, member = first.node.peers, second.node.id
        await second.stop()
        peers.redirect(member, third.address)
        with caplog.at_level("INFO"):
            await until(
                lambda: "the node there is 'n3'" in caplog.text, "the log says who is there"
            )
        assert not peers.is_up(member)
        await second.start()
        peers.redirect(member, second.address)
        await until(lambda: peers.is_up(member), "the right node is connected")


async def test_a_node_joins_directly_after_the_only_member_has_a_new_address(
    tmp_path: Path,
) -> None:
    """Regression: the new node got the old address, and never reached the member."""
    async with running_cluster(tmp_path, "") as cluster:
        (before,) = cluster.sites
        await before.stop()
        after = cluster.moved(before)
        await after.start()
        new = cluster.add()
        await new.join(after)
        assert knows(new, after)
        await all_know(cluster, after)
