"""Two nodes cannot reach each other, and a third node reaches both (rule 10)."""

from pathlib import Path

import pytest

from kvstore.cluster.operations import Done, Get, Put
from kvstore.cluster.placement.slots import slot_of
from tests.support.cluster_harness import SLOT_COUNT, Site, running_cluster
from tests.support.raw_requests import RAW, ask, key_led_by, wait_balanced
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


def cut_link(one: Site, other: Site) -> None:
    """Close the data links between two nodes for good; gossip still passes through the third
    node."""
    for here, there in ((one.node, other.node), (other.node, one.node)):
        link = here.peers._data[there.id]
        link.close("cut")
        here.neighbours.link_down(there.id)


@pytest.mark.long
async def test_an_unreachable_leader_is_reached_through_another_node(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        await wait_balanced(cluster)
        one, other, _ = cluster.sites
        key = key_led_by(other)
        slot = slot_of(key, SLOT_COUNT)
        ballot = other.node.table.slots[slot].promised  # type: ignore[union-attr]
        cut_link(one, other)
        response = await ask(one, Put(key, RAW))
        assert isinstance(response.results[0], Done), response.results
        assert response.leads == {slot: other.node.id}
        for _ in range(3):
            assert (await ask(one, Get(key))).results
        # The slot kept its primary, and no node was suspected.
        assert other.node.table.slots[slot].promised == ballot  # type: ignore[union-attr]
        assert slot in {number for number, _ in other.node.table.led()}


@pytest.mark.long
async def test_there_is_no_detour_to_a_dead_leader(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        await wait_balanced(cluster)
        one, other, _ = cluster.sites
        key = key_led_by(other)
        await other.stop()
        response = await ask(one, Put(key, RAW))
        assert isinstance(response.results[0], Done), response.results
        assert one.node.neighbours.detour(slot_of(key, SLOT_COUNT)) is None


@pytest.mark.long
async def test_nodes_stay_ready_while_they_serve_through_another_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise one cut link takes two of three nodes out of a load balancer."""
    async with running_cluster(tmp_path, "", "", "") as cluster:
        one, other, _ = cluster.sites
        preferred = [owners[0] for owners in one.node.table.moves.wanted[:SLOT_COUNT]]
        tables = [site.node.table for site in cluster.sites]
        await until(
            lambda: all(table.leaders_of(range(SLOT_COUNT)) == preferred for table in tables),
            "no slot changes its primary any more",
        )
        monkeypatch.setattr("kvstore.node.status.status_board.HANDOVER_GRACE_MS", 0)
        cut_link(one, other)
        await until(
            lambda: not any(site.node.board.not_ready_reason() for site in cluster.sites),
            "all nodes are ready",
        )
