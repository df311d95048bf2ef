"""A directory with the store of another member is refused with a reason, and left unchanged."""

import asyncio
import shutil
from contextlib import closing
from pathlib import Path

import pytest

import kvstore
from kvstore.cluster.topology.changes import Remove
from kvstore.errors import SetupError
from kvstore.storage import keyspace
from kvstore.storage.datadir import DataDir
from kvstore.storage.engine import Table
from kvstore.storage.opening import open_store
from kvstore.storage.rocksdb import RocksEngine
from tests.support.cluster_harness import Site, all_at, running_cluster
from tests.support.node_harness import CACHE_BYTES, CLUSTER_NAME
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.virtual_time

Rows = dict[Table, list[tuple[bytes, bytes]]]


def rows(directory: Path) -> Rows:
    """Return all rows of a store. Its files cannot be compared, because RocksDB makes new ones."""
    with closing(RocksEngine(directory / "db", cache_bytes=CACHE_BYTES)) as engine:
        return {table: engine.scan(table, b"", b"\xff" * 8, limit=1 << 20) for table in Table}


async def open_and_close(directory: Path, engine: str = "rocksdb") -> int:
    """Open the store and close it again, as a node does; return the member id."""
    with DataDir.open(directory) as disk:
        loop = asyncio.get_running_loop()
        store = open_store(
            disk, loop, _disk_lost, engine=engine, durability="os", cache_bytes=CACHE_BYTES
        )
        await store.commit.close()
        store.engine.close()
        return disk.member_id


def _disk_lost(error: Exception) -> None:
    raise AssertionError("the disk failed") from error


def remove_marks(directory: Path) -> None:
    """Remove the marks that name the store's member, as in older releases."""
    with closing(RocksEngine(directory / "db", cache_bytes=CACHE_BYTES)) as engine:
        batch = engine.batch()
        batch.delete(Table.META, keyspace.FORMAT)
        batch.delete(Table.META, keyspace.MEMBER_ID)
        engine.write(batch)


async def assert_refused(
    site: Site, directory: Path, match: str, cluster: str = CLUSTER_NAME
) -> None:
    """Assert that the node does not start there and changes nothing."""
    before, identity = rows(directory), (directory / "IDENTITY").read_bytes()
    site.directory = directory
    await site.open(cluster=cluster)
    with pytest.raises(SetupError, match=match):
        await site.enter()
    await site.stop()
    assert rows(directory) == before
    assert (directory / "IDENTITY").read_bytes() == identity


async def test_the_store_of_another_member_is_refused(tmp_path: Path) -> None:
    mine, other = tmp_path / "mine", tmp_path / "other"
    await open_and_close(mine)
    member = await open_and_close(other)
    shutil.rmtree(mine / "db")
    shutil.copytree(other / "db", mine / "db")
    before = rows(mine)
    for _ in range(2):  # it is let go of, too
        with pytest.raises(SetupError, match=rf"{mine}: the store belongs to member {member}"):
            await open_and_close(mine)
    assert rows(mine) == before


@pytest.mark.long
async def test_a_node_on_the_directory_of_another_node_is_refused(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "") as cluster:
        one, other = cluster.sites
        await one.stop()
        await other.stop()
        address = one.address
        await assert_refused(other, one.directory, rf"knows this node at {address} .* --data-dir")
        await one.start()


async def test_a_node_on_the_directory_of_another_cluster_is_refused(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "") as cluster:
        site = cluster.sites[0]
        await site.stop()
        await assert_refused(
            site, site.directory, f"belongs to cluster '{CLUSTER_NAME}', not 'other'", "other"
        )
        await site.start()


@pytest.mark.long
async def test_a_node_that_left_its_cluster_does_not_join_another_with_its_old_data(
    tmp_path: Path,
) -> None:
    async with (
        running_cluster(tmp_path / "a", "", "", "") as cluster,
        running_cluster(tmp_path / "b", "") as another,
    ):
        gone, member = cluster.sites[1], another.sites[0]
        change = Remove(gone.name, force=True)
        await all_at(cluster, await cluster.sites[0].node.membership.change(change, 10_000))
        await gone.stop()
        for name, reason in (
            (CLUSTER_NAME, "another cluster with the same name"),
            ("b", "belongs to"),
        ):
            await gone.open(join=member, cluster=name, rejoin=True)
            with pytest.raises(SetupError, match=reason):
                await gone.enter()
            await gone.stop()
        assert member.topology.epoch == 1


async def test_an_unmarked_store_is_claimed(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "") as cluster:
        site = cluster.sites[0]
        member = site.node.id
        await site.stop()
        remove_marks(site.directory)
        await site.start()
        assert site.node.id == member
        assert site.node.engine.get(Table.META, keyspace.MEMBER_ID) == member.to_bytes(6, "big")


async def test_a_store_that_lost_everything_is_refused(tmp_path: Path) -> None:
    """R12, R16: its member must not return without its data."""
    await open_and_close(tmp_path)
    remove_marks(tmp_path)
    with pytest.raises(SetupError, match=r"is empty, although it was created before"):
        await open_and_close(tmp_path)


# -- a store in memory -------------------------------------------------------------------------


async def test_a_store_in_memory_is_a_new_member_each_time(tmp_path: Path) -> None:
    """R12: it has lost its member's promises. The member id on the disk stays unused."""
    members = [await open_and_close(tmp_path, "memory") for _ in range(3)]
    members.append(await open_and_close(tmp_path))
    assert len(set(members)) == 4
    assert await open_and_close(tmp_path) == members[-1]


async def test_a_store_on_disk_is_not_passed_over_for_one_in_memory(tmp_path: Path) -> None:
    await open_and_close(tmp_path)
    before = rows(tmp_path)
    with pytest.raises(SetupError, match=r"has a store on disk.*without --engine memory"):
        await open_and_close(tmp_path, "memory")
    assert rows(tmp_path) == before


# -- the embedded store ------------------------------------------------------------------------


@pytest.mark.long
async def test_one_nodes_part_of_a_cluster_is_not_opened_alone(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "") as cluster:
        site = cluster.sites[0]
        await site.stop()
        for _ in range(2):  # it is let go of, too
            with pytest.raises(SetupError, match=r"part of a cluster of 2.*kvstore serve"):
                await asyncio.to_thread(kvstore.open, site.directory)
        await site.start()


async def test_a_node_that_is_a_cluster_of_its_own_is_opened_whatever_its_name(
    tmp_path: Path,
) -> None:
    async with running_cluster(tmp_path, "") as cluster:
        site = cluster.sites[0]
        await site.stop()

        def use() -> None:
            with kvstore.open(site.directory, timeout=WAIT_S) as db:
                db.put("a", 1)
                assert db.get("a") == 1

        await asyncio.to_thread(use)
