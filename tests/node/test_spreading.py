"""Every node gets the newest topology, by gossip or from the system slot."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from kvstore.cluster.operations import Code, Failed, Get
from kvstore.cluster.topology.changes import Rezone
from kvstore.cluster.topology.document import Node as Member
from kvstore.cluster.topology.document import Topology, with_changed_node, without_node
from kvstore.cluster.topology.owners import assign_owners
from kvstore.node.membership import topology_sync as spreading
from kvstore.node.membership.topology_record import StoredTopology, TopologyRecord
from kvstore.node.recovery import store_arrival, stored_topology
from kvstore.wire.protocol import Request
from tests.support.cluster_harness import Site, all_at, running_cluster
from tests.support.node_harness import HOST
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.virtual_time]

TIMEOUT_MS = 10_000


async def change(site: Site, how: Callable[[Topology], Topology], *, tell: bool) -> Topology:
    """Change the topology through one node; without ``tell``, that node dies before it knows."""
    stored = await site.node.membership.record.read(TIMEOUT_MS)
    changed = assign_owners(how(stored.topology))
    assert await site.node.membership.record.replace(changed, stored.version, TIMEOUT_MS)
    if tell:
        site.node.membership.on_committed(changed)
    return changed


def member_of(site: Site) -> Member:
    return Member(site.member.id, site.name, site.address, site.http_address)


def rezoned(site: Site, zone: str) -> Callable[[Topology], Topology]:
    return lambda topology: with_changed_node(topology, site.node.id, zone=zone)


async def test_all_nodes_store_a_topology_change(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        for number, site in enumerate(cluster.sites, 2):
            changed = await change(site, rezoned(cluster.sites[0], f"z{number}"), tell=True)
            assert changed.epoch == number
            await all_at(cluster, changed)
            for every in cluster.sites:
                assert stored_topology(every.node.engine) == changed


async def test_nodes_find_an_unannounced_change_in_the_system_slot(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        site = cluster.sites[1]
        await all_at(cluster, await change(site, rezoned(site, "b"), tell=False))


async def test_a_node_follows_a_change_while_it_waits_for_the_system_slot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: it answered from the old topology that no slot has to move."""
    async with running_cluster(tmp_path, "", "", "") as cluster:
        site = cluster.sites[0]
        waiting = asyncio.Event()

        async def read(_: int) -> StoredTopology:
            waiting.set()
            return await asyncio.Future()

        monkeypatch.setattr(site.node.membership._sync, "_read", read)
        await change(cluster.sites[1], rezoned(site, "b"), tell=False)
        await waiting.wait()
        changed = await site.node.membership.change(Rezone(site.name, "c"), TIMEOUT_MS)
        await asyncio.sleep(0)
        assert site.topology == changed


async def test_a_returning_node_adopts_the_changes_that_it_missed(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        away = cluster.sites[2]
        await away.stop()
        changed = await change(cluster.sites[0], rezoned(cluster.sites[0], "b"), tell=True)
        await all_at(cluster, changed)
        await away.start()
        assert away.topology.epoch == 1
        await all_at(cluster, changed)


async def test_a_returning_node_catches_up_although_all_others_were_replaced(
    tmp_path: Path,
) -> None:
    """Regression: it took the new members for strangers, and had no node to ask."""
    async with running_cluster(tmp_path, "", "", "") as cluster:
        first, _, away = cluster.sites
        changed = await change(first, rezoned(first, "b"), tell=True)
        await all_at(cluster, changed)
        await away.stop()
        await away.open()
        gone = [Member(n, f"old{n}", f"{HOST}:{n}", f"{HOST}:{n + 2}") for n in (1, 2)]
        old = assign_owners(
            msgspec.structs.replace(changed, epoch=1, nodes=(*gone, member_of(away)))
        )
        store_arrival(away.startup.deps.engine, old)
        await away.enter()
        assert away.topology == old
        await all_at(cluster, changed)


async def test_a_returning_node_asks_new_members_at_the_old_addresses(tmp_path: Path) -> None:
    """The node was removed while it was away, as were all nodes that it knew. So no node connects
    to it."""
    async with running_cluster(tmp_path, "", "", "", "") as cluster:
        first, other, _, away = cluster.sites
        await away.stop()
        changed = await change(first, lambda old: without_node(old, away.node.id), tell=True)
        await away.open()
        gone = [
            Member(n, site.name, site.address, site.http_address)
            for n, site in enumerate((first, other), 1)
        ]
        old = assign_owners(
            msgspec.structs.replace(changed, epoch=1, nodes=(*gone, member_of(away)))
        )
        store_arrival(away.startup.deps.engine, old)
        await away.enter()
        assert away.topology == old
        await all_at(cluster, changed)
        assert "not a member" in away.node.board.status().not_ready_reason


async def test_all_nodes_restart_with_their_last_topology(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        changed = await change(cluster.sites[0], rezoned(cluster.sites[0], "b"), tell=True)
        await all_at(cluster, changed)
        await asyncio.gather(*(site.stop() for site in cluster.sites))
        for site in cluster.sites:
            await site.start()
            assert site.topology == changed


@pytest.mark.parametrize("away", [False, True], ids=["running", "stopped meanwhile"])
async def test_a_removed_node_learns_of_its_removal_and_stops_serving(
    tmp_path: Path, away: bool
) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        first, gone = cluster.sites[0], cluster.sites[2]
        if away:
            await gone.stop()
        member = gone.node.id
        changed = await change(first, lambda old: without_node(old, member), tell=True)
        if away:
            await gone.start()
        await all_at(cluster, changed)
        request = Request(1, 1, 1, False, TIMEOUT_MS, 0, [Get(b"k")], [])
        (refused,) = (await gone.node.submit(request)).results
        assert isinstance(refused, Failed)
        assert refused.code is Code.UNAVAILABLE
        assert "not a member" in refused.detail
        assert "not a member" in gone.node.board.status().not_ready_reason
        assert gone.node.peers.names() == {}
        for site in (first, cluster.sites[1]):
            assert gone.node.id not in site.node.peers.names()
            assert (await site.node.submit(request)).results != [refused]


async def test_old_and_invalid_topology_documents_are_ignored(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        first = cluster.sites[0]
        old = first.node.roster.document()
        changed = await change(first, rezoned(first, "b"), tell=True)
        await all_at(cluster, changed)
        for document in (old, b"", b"\xc1"):
            first.node.membership.on_document(document)
            await asyncio.sleep(0)
        again = await change(first, rezoned(first, "c"), tell=True)
        await all_at(cluster, again)


async def test_an_isolated_node_logs_once_that_it_cannot_read_the_topology(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It retries as long as the other nodes are away, perhaps for days."""
    monkeypatch.setattr(spreading, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(spreading, "READ_TIMEOUT_MS", 50)
    tries = 0

    async def read(self: TopologyRecord, timeout_ms: int) -> StoredTopology:
        nonlocal tries
        tries += 1
        return await original(self, timeout_ms)

    async with running_cluster(tmp_path, "", "", "") as cluster:
        for site in cluster.sites:
            await site.stop()
        original = TopologyRecord.read
        monkeypatch.setattr(TopologyRecord, "read", read)
        caplog.clear()
        await cluster.sites[0].start()
        await until(lambda: tries > 3, "it tries again and again")
    assert caplog.text.count("the topology cannot be read now") == 1
