"""The report of a real cluster, compared with what its clients get."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from kvstore import connect_async
from kvstore.cluster.gossip.members import MemberState, MemberUpdate
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.topology.changes import Pace
from kvstore.cluster.topology.system_slot import owners
from kvstore.errors import Unavailable
from kvstore.http.overview import Overview
from kvstore.node.node import Node
from kvstore.node.status.cluster_report import ClusterReport
from kvstore.node.status.status_records import ARRIVAL_MS
from tests.support.cluster_harness import SLOT_COUNT, running_cluster
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.virtual_time


@asynccontextmanager
async def reports_of(node: Node) -> AsyncIterator[Overview]:
    overview = Overview(node)
    try:
        yield overview
    finally:
        await overview.close()


def key_of_each_slot() -> list[str]:
    keys: dict[int, str] = {}
    number = 0
    while len(keys) < SLOT_COUNT:
        keys.setdefault(slot_of(b"%d" % number, SLOT_COUNT), str(number))
        number += 1
    return list(keys.values())


async def settled(overview: Overview) -> ClusterReport:
    """Return the report once the nodes that are gone are known, and all others have their slots."""
    async with asyncio.timeout(WAIT_S):
        while True:
            report = await overview.report(0)
            if [one.kind for one in report.diagnosis] == [
                "dead-nodes"
            ] and not report.slots.changing:
                return report
            await asyncio.sleep(0.05)


@pytest.mark.long
async def test_after_two_deaths_the_report_agrees_with_a_full_scan(tmp_path: Path) -> None:
    keys = key_of_each_slot()
    async with running_cluster(tmp_path, *[""] * 5) as cluster:
        url = "kv://" + ",".join(site.address for site in cluster.sites)
        async with connect_async(url, timeout=60) as db:
            await db.put_many(dict.fromkeys(keys, 1))
        together = owners(cluster.sites[0].topology)[0][:2]  # any two may share no slot
        gone = [site for site in cluster.sites if site.node.id in together]
        for site in gone:
            await site.stop()
        one, two = [site.node for site in cluster.up][:2]
        async with reports_of(one) as first, reports_of(two) as second:
            reports = [await settled(overview) for overview in (first, second)]

        async with connect_async(url, timeout=2) as db:

            async def can_be_read(key: str) -> bool:
                try:
                    return await db.get(key) == 1
                except Unavailable:
                    return False

            readable = sum(await asyncio.gather(*map(can_be_read, keys)))
        for report in reports:
            assert report.slots.stopped == SLOT_COUNT - readable
            assert sum(node.slots_led for node in report.nodes) == readable
            assert report.diagnosis[0].nodes == sorted(site.name for site in gone)
            assert report.slots.stopped > 0
        assert reports[0].problems == reports[1].problems


async def test_links_that_are_still_missing_after_a_start_are_no_cut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each join raised an alarm about firewalls."""
    async with running_cluster(tmp_path, "", "") as cluster:
        node = cluster.sites[0].node
        monkeypatch.setattr(node.peers, "names", lambda: {cluster.sites[1].node.id: False})
        assert node.board.unlinked() == []
        later_ms = node.clock.now_ms() + ARRIVAL_MS
        monkeypatch.setattr(node.clock, "now_ms", lambda: later_ms)
        assert node.board.unlinked() == ["n2"]


@pytest.mark.parametrize(
    ("state", "unlinked"), [(MemberState.SUSPECT, ["n2"]), (MemberState.DEAD, [])]
)
async def test_a_refuted_suspicion_does_not_hide_a_cut_link(tmp_path, monkeypatch, state, unlinked):
    """On busy machines, a cut link causes a suspicion every few seconds."""
    async with running_cluster(tmp_path, "", "") as cluster:
        node, peer = (site.node for site in cluster.sites)
        await asyncio.sleep(ARRIVAL_MS / 1_000)
        swim = node.gossip.swim
        accusation = MemberUpdate(peer.id, swim.members()[peer.id].incarnation, state, node.id)
        swim._apply_update(accusation, node.clock.now_ms())
        await until(lambda: swim.state(peer.id) is MemberState.ALIVE, "n2 refutes the accusation")
        monkeypatch.setattr(node.peers, "names", lambda: {peer.id: False})
        assert node.board.unlinked() == unlinked


async def test_a_report_is_not_reused_after_the_topology_has_changed(tmp_path: Path) -> None:
    """Regression: `kvstore leave` did not know a node that had just joined."""
    async with running_cluster(tmp_path, "") as cluster:
        node = cluster.sites[0].node
        async with reports_of(node) as overview:
            before = await overview.report()
            changed = await node.operator.change(Pace(paused=True), 60_000)
            await asyncio.sleep(0)  # the node adopts the topology in the next iteration of the loop
            assert (await overview.report(WAIT_S)).epoch == changed.epoch > before.epoch


async def test_a_report_is_shared_only_by_callers_that_wait_for_it_together(tmp_path: Path) -> None:
    """Regression: `kvstore status` directly after `kvstore backup` showed no backup."""
    async with (
        running_cluster(tmp_path, "", "") as cluster,
        reports_of(cluster.sites[0].node) as overview,
    ):
        first, second = await asyncio.gather(overview.report(), overview.report())
        assert first is second
        assert await overview.report() is not first
