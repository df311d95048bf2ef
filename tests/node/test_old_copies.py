"""A node whose data directory is an old copy does not take part in its cluster."""

import asyncio
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from kvstore import Unavailable, connect, connect_async
from kvstore.node.membership import old_copies
from kvstore.node.membership.old_copies import OldCopies, OldCopy
from kvstore.storage.memory import MemoryEngine
from kvstore.wire.frames import encode_frame
from kvstore.wire.protocol import PROTOCOL_VERSION, Welcome
from kvstore.wire.releases import THIS_RELEASE
from tests.support.cluster_harness import Cluster, Site, running_cluster
from tests.support.disks import copy_open_store
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.virtual_time]

WRITES = 200


async def take_copy(cluster: Cluster, site: Site) -> Callable[[], None]:
    """Copy the data directory of a stopped node, start the node, and return a function that
    restores the copy."""
    await site.stop()
    copy = site.directory.with_suffix(".copy")
    shutil.copytree(site.directory, copy)
    await site.start()
    await until(partial(others_remember, cluster, site), "the others know the new start")

    def put_back() -> None:
        shutil.rmtree(site.directory)
        copy.rename(site.directory)

    return put_back


def others_remember(cluster: Cluster, site: Site) -> bool:
    present = site.node.membership.old_copies.present
    others = [other.node.membership.old_copies for other in cluster.up if other is not site]
    return all(other.remembered(site.member.id) == present for other in others)


def reports(site: Site, name: str) -> bool:
    return any(
        f"{name} was started with an old" in line for line in site.node.board.status().problems
    )


async def test_an_old_copy_loses_no_acknowledged_write(tmp_path: Path) -> None:
    """Only n1 has all writes: n2 was down meanwhile, and n3 is put back to an old copy."""
    async with running_cluster(tmp_path, "", "", "") as cluster:
        first, second, third = cluster.sites
        put_back = await take_copy(cluster, third)
        await second.stop()
        async with connect_async(f"kv://{first.address}", timeout=20) as db:
            await db.put_many({f"k{n}": n for n in range(WRITES)})
        await third.stop()
        await first.stop()
        put_back()
        await second.start()
        with pytest.raises(OldCopy, match="node 'n2' remembers a later state"):
            await third.start()
        await third.stop()
        assert reports(second, "n3")
        await first.start()
        async with connect_async(f"kv://{first.address}", timeout=20) as db:
            assert len(await db.get_many(f"k{n}" for n in range(WRITES))) == WRITES


async def test_an_old_copy_stays_out_while_all_other_nodes_are_down(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        first, second, third = cluster.sites
        put_back = await take_copy(cluster, third)
        await third.stop()
        put_back()
        with pytest.raises(OldCopy):
            await third.start()
        await third.stop()
        for site in (first, second):
            await site.stop()
        with pytest.raises(OldCopy):
            await third.start()


async def test_an_old_copy_is_recognised_when_its_node_meets_a_node_with_newer_state(
    tmp_path: Path,
) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        first, second, third = cluster.sites
        put_back = await take_copy(cluster, third)
        for site in cluster.sites:
            await site.stop()
        put_back()
        await third.start()  # no other node runs
        await first.start()
        await until(lambda: bool(third.node.membership.old_copies.reason), "n1 has told n3")
        await until(lambda: reports(first, "n3"), "n3 has told n1")
        assert third.node.board.not_ready_reason() == third.node.membership.old_copies.reason
        await second.start()
        await until(lambda: not first.node.board.not_ready_reason(), "the others serve")


async def test_a_snapshot_of_the_running_node_is_recognised_although_nothing_was_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Writes come after the failure of n2, not between the snapshot and that failure."""
    monkeypatch.setattr(old_copies, "IDLE_INTERVAL_MS", 100)
    async with running_cluster(tmp_path, "", "", "") as cluster:
        first, second, third = cluster.sites
        known, syncs = third.node.membership.old_copies, third.node.membership.old_copies._commit
        snapshot = tmp_path / "snapshot"
        copy_open_store(third.directory, snapshot)
        syncs.syncs = 1  # the harness does not fsync, and only synced marks count
        before = known.present
        await until(lambda: known.present != before, "n3 has made a mark")
        await until(partial(others_remember, cluster, third), "the others know it")
        await second.stop()
        async with connect_async(f"kv://{first.address}", timeout=20) as db:
            await db.put_many({f"k{n}": n for n in range(WRITES)})
        await third.stop()
        await first.stop()
        shutil.rmtree(third.directory)
        snapshot.rename(third.directory)
        await second.start()
        with pytest.raises(OldCopy, match="node 'n2' remembers a later state"):
            await third.start()


def test_the_first_write_after_a_pause_is_marked_at_once() -> None:
    engine = MemoryEngine()
    commit = SimpleNamespace(batches=0, syncs=1, write=lambda batch, done: done())
    now_ms = 0
    copies = OldCopies(engine, commit, lambda: now_ms, Random(1))  # type: ignore[arg-type]
    copies._record_start()
    marks = []
    for now_ms in range(0, 30_000, 50):
        commit.batches += 5_000 <= now_ms < 8_000
        commit.write = lambda _, done: (setattr(commit, "batches", commit.batches + 1), done())
        copies.tick()
        assert copies.present is not None
        if copies.present.marks > len(marks):
            marks.append(now_ms)
    assert marks == [5_000, 6_000, 7_000, 8_000, 18_000, 28_000]


async def test_old_copies_are_used_after_a_start_with_restored(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        put_back = await take_copy(cluster, cluster.sites[2])
        for site in cluster.sites:
            await site.stop()
        put_back()
        for site in cluster.sites:
            await site.start(restored=True)
        for site in cluster.sites:
            await until(lambda site=site: not site.node.board.not_ready_reason(), "it serves")
        await cluster.sites[2].stop()
        await cluster.sites[2].start()  # without `restored`


async def test_a_blocking_client_leaves_a_node_when_it_learns_that_it_was_given_up(
    tmp_path: Path,
) -> None:
    def use(site) -> None:
        with connect(f"kv://{site.address}", timeout=20) as db, db.watch("k") as watch:
            db.put("k", "before")
            assert next(watch).value == "before"
            welcome = Welcome(
                PROTOCOL_VERSION,
                "",
                "",
                1,
                "survivor",
                given_up=[site.member.id],
                release=THIS_RELEASE,
            )
            db._driver.transport._greet("survivor:1").feed(encode_frame(welcome))
            with connect(f"kv://{site.address}", timeout=20) as stranger:
                stranger.put("k", "lost")
            with pytest.raises(Unavailable):
                db.get("k", timeout=0.5)
            assert watch.poll(0.5) is None

    async with running_cluster(tmp_path, "") as cluster:
        await asyncio.to_thread(use, cluster.sites[0])
