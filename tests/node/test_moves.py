"""The members of a cluster change under load: every write is applied exactly once."""

import asyncio
import os
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest

import kvstore
from kvstore.client import AsyncClient
from kvstore.cluster.large_values import PART_BYTES
from kvstore.cluster.limits import COPIES_PER_SECOND_BYTES_MIN
from kvstore.cluster.operations import Put
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.topology.changes import (
    Leave,
    Pace,
    Remove,
    Replicate,
    Rezone,
    Stay,
    Together,
    TopologyChange,
    Weigh,
)
from kvstore.cluster.topology.document import Topology, TopologyError
from kvstore.cluster.topology.owners import owners_of
from kvstore.node.status.placement_records import Newcomer
from kvstore.node.status.status_board import HANDOVER_GRACE_MS
from kvstore.storage.engine import Table
from kvstore.storage.keyspace import PART_ROW, prefix_end
from tests.support.cluster_harness import SLOT_COUNT, Cluster, Site, all_at, running_cluster
from tests.support.node_harness import running
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.virtual_time]

TIMEOUT_MS = 10_000


@pytest.fixture(autouse=True)
def slower_iterations(monkeypatch: pytest.MonkeyPatch) -> None:
    """Under `CounterLoad` the loop never waits. With five nodes, an iteration takes this long."""
    monkeypatch.setattr("tests.support.virtual_time.ITERATION_NS", 150_000)


class CounterLoad:
    """Increments keys until it is stopped; an unexpected sum is an error."""

    def __init__(self, db: AsyncClient) -> None:
        self._db = db
        self._task = asyncio.create_task(self._run())
        self.counts: Counter[str] = Counter()

    async def _run(self) -> None:
        while True:
            for number in range(24):
                key = f"n:{number}"
                self.counts[key] += 1
                assert await self._db.incr(key) == self.counts[key]

    async def stop(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def check(self) -> None:
        """Assert that every operation was applied once."""
        assert self._task.cancelled(), self._task.exception()
        found = await self._db.get_many(list(self.counts))
        off = {key: (found[key], self.counts[key]) for key in found}
        assert all(self.counts[key] - value in (0, 1) for key, (value, _) in off.items()), off


@asynccontextmanager
async def counter_load(cluster: Cluster) -> AsyncIterator[AsyncClient]:
    seeds = ",".join(site.address for site in cluster.sites[:3])
    async with kvstore.connect_async(f"kv://{seeds}", timeout=20) as db:
        load = CounterLoad(db)
        try:
            yield db
        finally:
            await load.stop()
        await load.check()


async def change(cluster: Cluster, wanted: TopologyChange) -> Topology:
    return await cluster.sites[0].node.membership.change(wanted, TIMEOUT_MS)


def holders(cluster: Cluster) -> list[set[int]]:
    """Return the nodes that hold each slot."""
    return [
        {
            site.node.id
            for site in cluster.up
            if (slot := site.node.table.slots[n]) is not None and slot.holds_state
        }
        for n in range(cluster.up[0].topology.slot_count)
    ]


def count_copies(site: Site) -> int:
    return sum(slot is not None and slot.holds_state for slot in site.node.table.slots[:SLOT_COUNT])


async def wait_until_moved(cluster: Cluster, topology: Topology) -> None:
    """Wait until each slot is exactly where this topology wants it."""
    wanted = [set(owners) for owners in owners_of(topology)]
    await until(lambda: holders(cluster) == wanted, f"all slots at the owners of {topology.epoch}")
    await until(
        lambda: not any(site.node.table.moves.pending for site in cluster.up), "nothing moves"
    )


async def change_and_wait(cluster: Cluster, wanted: TopologyChange) -> None:
    """Change the topology, and wait until the slots have followed."""
    await wait_until_moved(cluster, await change(cluster, wanted))


async def test_nodes_stay_ready_while_slots_move(tmp_path: Path) -> None:
    """Each slot has no primary for a moment. Load balancers must not avoid the node because of
    that."""
    reasons: set[str] = set()

    async def ask() -> None:
        while True:
            reasons.update(site.node.board.not_ready_reason() for site in cluster.sites)
            await asyncio.sleep(0)

    async with running_cluster(tmp_path, *[""] * 5) as cluster, counter_load(cluster):
        await until(
            lambda: not any(s.node.board.not_ready_reason() for s in cluster.sites), "all serve"
        )
        asking = asyncio.create_task(ask())
        await change_and_wait(cluster, Weigh("n5", 3.0))
        await change_and_wait(cluster, Weigh("n5", 1.0))
        asking.cancel()
    assert reasons == {""}


async def test_a_handover_does_not_count_from_the_slot_s_last_outage(monkeypatch) -> None:
    monkeypatch.setattr("kvstore.node.status.status_board.COUNT_CACHE_MS", 60_000)
    async with running() as site:
        board, table = site.node.board, type(site.node.table)

        def reason_without_primaries() -> str:
            with monkeypatch.context() as patch:
                patch.setattr(table, "leader_of", lambda *_: None)
                patch.setattr(table, "leaders_of", lambda _, numbers: [None for _ in numbers])
                return board.not_ready_reason()

        await until(lambda: not board.not_ready_reason(), "the node serves")
        assert reason_without_primaries() == ""
        assert board.not_ready_reason() == ""
        await asyncio.sleep(2 * HANDOVER_GRACE_MS / 1_000)
        assert reason_without_primaries() == ""


@pytest.mark.long
async def test_copies_weights_and_zones_change_on_a_live_cluster(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, *[""] * 5) as cluster, counter_load(cluster):
        for replicas in (1, 3, 5, 3):
            await change_and_wait(cluster, Replicate(replicas))
        heavy = cluster.sites[4]
        before = count_copies(heavy)
        await change_and_wait(cluster, Weigh("n5", 3.0))
        assert count_copies(heavy) > before
        for name, zone in zip(("n1", "n2", "n3", "n4"), "aabb", strict=True):
            await change(cluster, Rezone(name, zone))  # redirects the running moves
        await change_and_wait(cluster, Rezone("n5", "c"))
        assert count_copies(heavy) == SLOT_COUNT, "alone in its zone it has a copy of everything"
        await change_and_wait(cluster, Replicate(1))


async def test_a_node_leaves_while_it_joins(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster, counter_load(cluster):
        fourth = cluster.add()
        await fourth.join(cluster.sites[0])
        await change(cluster, Leave("n4"))
        await until(lambda: len(cluster.sites[0].topology.nodes) == 3, "it has taken itself out")
        await wait_until_moved(cluster, cluster.sites[0].topology)
        assert count_copies(fourth) == 0


async def test_with_force_a_cluster_can_have_fewer_nodes_than_copies(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster, counter_load(cluster):
        await change(cluster, Leave("n3", force=True))
        await until(lambda: len(cluster.sites[0].topology.nodes) == 2, "it is out")
        third = cluster.sites[2]
        assert count_copies(third) == 0
        await third.stop()
        await wait_until_moved(cluster, cluster.sites[0].topology)
        assert {len(nodes) for nodes in holders(cluster)} == {2}
        fourth = cluster.add()
        await fourth.join(cluster.sites[1])
        await wait_until_moved(cluster, fourth.topology)
        assert {len(nodes) for nodes in holders(cluster)} == {3}


async def test_opposite_changes_by_two_operators_end_in_one_of_them(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "", "") as cluster, counter_load(cluster):
        wishes: list[TopologyChange] = [Leave("n4"), Stay("n4")] * 4
        makers = [site.node.membership for site in cluster.sites[:2]] * 4
        await asyncio.gather(
            *(m.change(wish, TIMEOUT_MS) for m, wish in zip(makers, wishes, strict=True)),
            return_exceptions=True,
        )
        await change_and_wait(cluster, Stay("n4"))
        assert {node.state for node in cluster.sites[0].topology.nodes} == {"active"}


async def test_extreme_weights_give_a_node_almost_no_slots_or_all(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "", "") as cluster, counter_load(cluster):
        await change_and_wait(cluster, Weigh("n4", 0.001))
        assert count_copies(cluster.sites[3]) <= 1
        await change_and_wait(cluster, Weigh("n4", 1_000.0))
        # The ids are random, and limits are rounded: the others may have room for one copy more.
        assert count_copies(cluster.sites[3]) >= SLOT_COUNT - 1, (
            "a copy of every slot is the most there is"
        )


async def test_a_member_can_be_removed_by_force_while_slots_move(
    tmp_path: Path,
) -> None:
    async with running_cluster(tmp_path, "", "", "", "") as cluster, counter_load(cluster):
        await change(cluster, Weigh("n4", 2.0))
        await cluster.sites[3].stop()
        await change_and_wait(cluster, Remove("n4", force=True))


async def test_a_leaving_node_is_not_removed_before_it_is_drained(tmp_path: Path) -> None:
    """Its slots need it until then. Here two slots would have lost their quorum for ever."""
    async with running_cluster(tmp_path, "", "") as cluster:
        operator = cluster.sites[0].node.operator
        await change(cluster, Pace(paused=True))
        await change(cluster, Leave("n2", force=True))
        with pytest.raises(TopologyError, match="removes itself"):
            await operator.change(Remove("n2"), TIMEOUT_MS)
        await change(cluster, Pace(paused=False))
        await until(lambda: len(cluster.sites[0].topology.nodes) == 1, "n2 has taken itself out")


async def test_a_dead_leaving_node_is_removed_when_no_slot_needs_it(tmp_path: Path) -> None:
    """The other nodes remove it, whether or not the operator's command still waits."""
    async with running_cluster(tmp_path, "", "", "", "") as cluster, counter_load(cluster):
        first, gone = cluster.sites[0], cluster.sites[3].node.id
        await change(cluster, Pace(paused=True))
        await cluster.sites[3].stop()
        await all_at(cluster, await change(cluster, Leave("n4")))
        seen = [site.node.gossip.swim for site in cluster.up]
        await until(lambda: all(swim.state(gone).is_down for swim in seen), "n4 is dead")
        for site in cluster.up:
            assert await site.node.automatic_changes._removal() is None, "slots have it still"
        await change(cluster, Pace(paused=False))
        await until(lambda: len(first.topology.nodes) == 3, "n4 is out")
        await wait_until_moved(cluster, first.topology)


async def test_slots_without_a_primary_do_not_count_as_moved(tmp_path: Path) -> None:
    """Regression: an isolated node reported that all slots were in place."""
    async with running_cluster(tmp_path, "", "", "") as cluster:
        for site in cluster.sites:
            await site.stop()
        alone = cluster.sites[2]
        await alone.start()
        await until(lambda: alone.node.table.moves.is_surveyed, "each slot was looked at")
        assert not alone.node.membership.report().arrived


async def test_the_status_counts_slots_with_missing_copies(tmp_path: Path) -> None:
    def short() -> int:
        return sum(site.node.board.status().slots_short for site in cluster.up)

    async with running_cluster(tmp_path, "", "", "", "") as cluster:
        assert short() == 0
        fourth = cluster.sites[3]
        lost = count_copies(fourth)
        await fourth.stop()
        await until(lambda: short() == lost, "its slots have two copies")
        await fourth.start()
        await until(lambda: short() == 0, "all have three again")
        await change(cluster, Pace(paused=True))
        await change(cluster, Replicate(4))
        await until(lambda: short() == SLOT_COUNT, "all wait for a fourth one")
        await change(cluster, Together((Pace(paused=False), Replicate(3))))
        await until(lambda: short() == 0, "three are enough")
        for name in ("n3", "n4"):
            await change(cluster, Leave(name, force=True))
        await until(lambda: short() == SLOT_COUNT, "two nodes are too few")


async def test_the_moves_view_shows_speed_and_remaining_time(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        seeds = ",".join(site.address for site in cluster.sites)
        async with kvstore.connect_async(f"kv://{seeds}", timeout=20) as db:
            await db.put_many({f"k:{n}": "x" * 2_000 for n in range(2_000)})
        await change(cluster, Pace(copy_bytes_per_s=COPIES_PER_SECOND_BYTES_MIN))
        await cluster.add().join(cluster.sites[0])
        operator = cluster.sites[0].node.operator
        report = await operator.moves()
        while not report.seconds_left:
            await asyncio.sleep(0.005)
            report = await operator.moves()
        assert 0 < report.sent_bytes_per_s < 3 * COPIES_PER_SECOND_BYTES_MIN
        assert report.seconds_left * report.sent_bytes_per_s == pytest.approx(report.copies_bytes)


async def test_the_moves_view_names_the_node_that_slots_wait_for(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        first, fourth = cluster.sites[0], cluster.add()
        await change(cluster, Pace(paused=True))
        await fourth.join(first)
        gone, reachable = fourth.node.id, first.node.table.reachable
        await until(lambda: first.node.table.moves.pending > 0, "slots are to move")
        await until(lambda: gone in reachable, "the newcomer has a link")
        assert not any(move.waits_for for move in (await first.node.operator.moves()).moves)
        await fourth.stop()
        await until(lambda: gone not in reachable, "it is known to be gone")
        moves = (await first.node.operator.moves()).moves
        assert any("n4" in move.wanted for move in moves)
        for move in moves:  # some moves only change the order of members
            assert move.waits_for == [name for name in move.wanted if name == "n4"]


async def test_large_values_are_measured_a_few_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: one iteration of the loop read 1,000 values of 1 MiB to predict the size of a
    plan."""
    large = msgspec.Raw(msgspec.msgpack.encode(bytes(1_000_000)))
    async with running() as harness, harness.client() as client:
        count = harness.node.routes().slot_count
        tag = next(tag for n in range(10_000) if not slot_of(tag := b"{%d}" % n, count))
        await client.ask([Put(tag + b"%d" % n, large) for n in range(12)])
        engine, read = harness.node.engine, [0]
        scan = engine.scan

        def noted(*arguments: Any, **limits: Any) -> list[tuple[bytes, bytes]]:
            rows = scan(*arguments, **limits)
            read.append(sum(len(record) for _, record in rows))
            return rows

        monkeypatch.setattr(engine, "scan", noted)
        plan = await harness.node.operator.plan(Newcomer("n2"))
    assert max(read) < 6_000_000
    assert sum(read) > 12_000_000
    assert plan.copies_bytes > 1_000_000


@pytest.mark.parametrize(("way", "slots"), [("joins", 16), ("returns", 16), ("returns", 1)])
async def test_parts_that_a_node_has_missed_get_files_of_their_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str, slots: int
) -> None:
    """In one slot, they are a difference of several pages."""
    parts = 12
    monkeypatch.setattr("tests.support.cluster_harness.SLOT_COUNT", slots)
    async with running_cluster(tmp_path, "", "", "") as cluster:
        first, _, site = cluster.sites
        if way == "returns":
            await site.stop()
        async with kvstore.connect_async(f"kv://{first.address}", timeout=20) as db:
            await db.put("model", os.urandom(parts * PART_BYTES))
        if way == "joins":
            site = cluster.add()
        site.durability = "disk"
        await (site.join(first) if way == "joins" else site.start())

        def files() -> list[bytes]:
            rows = site.node.engine.scan(Table.META, PART_ROW, prefix_end(PART_ROW), limit=100)
            return [number for _, number in rows]

        await wait_until_moved(cluster, first.topology)
        await until(lambda: way == "joins" or len(files()) == parts, "the node has caught up")
        assert files()
        assert all(files())
