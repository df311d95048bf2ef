"""Corrupted, full and failing disks: the node repairs its data, refuses writes, or exits."""

import os
import resource
import signal
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import pytest

import kvstore
from kvstore.cli.local.local_cluster import LocalCluster, LocalNode
from kvstore.client import Client
from kvstore.errors import KVError, OutcomeUnknown, Overloaded, PartialFailure, Unavailable
from kvstore.node.status.status_records import SPENT
from kvstore.storage.engine import Table
from kvstore.storage.keyspace import ABOVE_ALL
from kvstore.storage.rocksdb import RocksEngine
from kvstore.storage.synced_mark import synced_sizes
from tests.nemesis.damage import DamageReports
from tests.support.cluster_processes import SMALL, can_stop, command_here, kill, running_cluster
from tests.support.disks import corrupt_a_record, flip_in_table_of, flip_in_tables, small_disk
from tests.support.waiting import WAIT_S, wait_for

FAST = [*SMALL, "--scrub-bytes-per-s", "64MiB"]
KEYS = {f"key:{n}": "x" * 100 for n in range(3_000)}
LOST_DISK_STATUS = 74
SMALL_DISK_BYTES = 128 << 20


@pytest.fixture(scope="module")
def filled(tmp_path_factory):
    """A cluster with some keys, for tests that repair what they damage; the last one does not."""
    with running_cluster(tmp_path_factory.mktemp("filled"), extra=FAST) as cluster:
        with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
            db.put_many(KEYS)
        yield cluster


def stopped(node: LocalNode) -> Path:
    """Stop a node and return the directory of its store."""
    node.stop()
    return node.directory / "db"


def flip(file: Path, at: int) -> None:
    with file.open("r+b") as stream:
        stream.seek(at)
        byte = stream.read(1)[0]
        stream.seek(at)
        stream.write(bytes([byte ^ 0x10]))


def figures(node: LocalNode) -> dict[str, int]:
    found = node.fetch("/v1/cluster/node")
    return found or {}


@pytest.mark.long
def test_a_flipped_bit_in_a_table_file_is_reported_and_repaired(filled: LocalCluster) -> None:
    bad = filled.nodes[1]
    path = stopped(bad)
    RocksEngine(path).close()  # recovery writes the contents of the log into table files
    largest = max(path.glob("*.sst"), key=lambda file: file.stat().st_size)
    flip(largest, largest.stat().st_size // 3)
    filled.start_node(bad)
    filled.wait_ready(WAIT_S)
    wait_for(lambda: figures(bad).get("repaired_total", 0) > 0, "the copy is replaced")
    wait_for(lambda: figures(bad).get("damaged_copies", 1) == 0, "all damaged copies are replaced")
    output = command_here("status", url=filled.url).stdout
    assert "replaced: check its disk and memory" in output
    with kvstore.connect(filled.url, timeout=WAIT_S) as db:
        assert db.get_many(list(KEYS)) == KEYS


SMALL_SLOTS = {f"key:{n}": Random(n).randbytes(100) for n in range(300)}
"""With 64 slots, each block of a table file has several whole slots."""


def start_with_bad_block(cluster: LocalCluster, db: Client) -> LocalNode:
    bad = cluster.nodes[0]
    db.put_many(SMALL_SLOTS)
    wait_for(lambda: can_stop(cluster, "n2"), "all copies are up to date")
    RocksEngine(stopped(bad)).close()
    flip_in_table_of(bad.directory / "db", "default")
    cluster.start_node(bad)
    cluster.wait_ready(WAIT_S)
    return bad


@pytest.mark.long
def test_slots_behind_a_bad_block_are_replaced_once(tmp_path: Path) -> None:
    settings = ["--slot-count", "64", "--scrub-bytes-per-s", "64MiB"]
    with running_cluster(tmp_path, extra=settings) as cluster:
        with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
            bad = start_with_bad_block(cluster, db)

            def is_rebuilt() -> bool:
                assert figures(bad).get("repaired_total", 0) < 20, "slots are copied repeatedly"
                return "the store was rebuilt" in bad.log_path.read_text()

            wait_for(is_rebuilt, "the node gets rid of the bad block")
            wait_for(lambda: not list(bad.directory.glob("damaged-*")), "all copies are whole")
            assert dict(db.scan("key:")) == SMALL_SLOTS
        assert bad.log_path.read_text().count("the store was rebuilt") == 1
        with closing(RocksEngine(stopped(bad))) as engine:
            rows = engine.scan(Table.RECORDS, b"", ABOVE_ALL, limit=1_000)
        assert sum(b"key:" in key for key, _ in rows) == len(SMALL_SLOTS)


@pytest.mark.long
def test_a_corrupted_record_is_repaired(filled: LocalCluster) -> None:
    """The engine's checksums fit here, because the engine itself stored the wrong bytes."""
    bad = filled.nodes[2]
    corrupt_a_record(stopped(bad))
    filled.start_node(bad)
    filled.wait_ready(WAIT_S)
    wait_for(lambda: figures(bad).get("repaired_total", 0) == 1, "the copy is replaced")
    found = sum(figures(node).get("damage_found_total", 0) for node in filled.nodes)
    assert found >= 1
    assert any("the copy on n3" in line for line in DamageReports(filled.directory).unexplained())
    with kvstore.connect(filled.url, timeout=WAIT_S) as db:
        assert db.get_many(list(KEYS)) == KEYS


@pytest.mark.long
def test_a_node_rebuilds_its_store_while_another_is_down(tmp_path: Path) -> None:
    chance = Random(1)
    values = {f"{{tag}}{n}": chance.randbytes(4_000) for n in range(50)}
    small_buffers = [*SMALL, "--cache-bytes", "8MiB"]
    with running_cluster(tmp_path, extra=small_buffers) as cluster:
        bad, down, _ = cluster.nodes
        with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
            db.put_many(values)
            wait_for(lambda: can_stop(cluster, down.name), "all copies are up to date")
            RocksEngine(stopped(bad)).close()
            flip_in_tables(bad.directory / "db", values["{tag}25"])
            link = bad.directory
            link.symlink_to(link.rename(tmp_path / "disk"))
            cluster.start_node(bad)
            cluster.wait_ready(WAIT_S)
            link.unlink()  # the node must restart in the directory that it had
            kill(down)

            def is_rebuilt() -> bool:
                db.put_many({f"{n}": chance.randbytes(20_000) for n in range(50)})
                return "the store was rebuilt" in bad.log_path.read_text()

            wait_for(is_rebuilt, "a compaction meets the bad block")
            assert db.get_many(list(values)) == values
        wait_for(lambda: not list(tmp_path.glob("disk/damaged-*")), "the old store is deleted")
        assert figures(bad)["damaged_copies"] == 0


@pytest.mark.long
@pytest.mark.parametrize("nodes", [1, 3])
def test_a_store_that_does_not_open_is_rebuilt_unless_it_is_the_only_copy(
    tmp_path: Path, nodes: int
) -> None:
    values = {f"{n}": Random(n).randbytes(4_000) for n in range(50)}
    with running_cluster(tmp_path, nodes=nodes) as cluster:
        bad = cluster.nodes[0]
        with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
            db.put_many(values)
            RocksEngine(stopped(bad)).close()
            table = max(bad.directory.glob("db/*.sst"), key=lambda file: file.stat().st_size)
            flip(table, table.stat().st_size - 1)
            cluster.start_node(bad)
            if nodes == 1:
                assert bad.process.wait() == 74
                assert "only copy" in bad.log_tail()
                assert table.exists()
                return
            wait_for(lambda: figures(bad).get("repaired_total"), "copies are replaced")
            wait_for(lambda: not list(bad.directory.glob("damaged-*")), "all are replaced")
            assert db.get_many(list(values)) == values


@pytest.mark.long
def test_a_single_node_rebuilds_its_store_if_that_loses_nothing(tmp_path: Path) -> None:
    with running_cluster(tmp_path, nodes=1) as cluster:
        (node,) = cluster.nodes
        with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
            db.put_many(KEYS, ttl=86_400)
            RocksEngine(stopped(node)).close()
            flip_in_table_of(node.directory / "db", "expiry")
            cluster.start_node(node)
            cluster.wait_ready(WAIT_S)
            assert command_here("compact", url=cluster.url).returncode != 0
            db.put("other", 1)
            assert "the store was rebuilt" in node.log_path.read_text()
            assert db.get_many(list(KEYS)) == KEYS
        wait_for(lambda: not list(node.directory.glob("damaged-*")), "the old store is deleted")


def is_mostly_noted(store: Path) -> bool:
    """Whether the loss of half of a log would be noticed."""
    noted = synced_sizes(store)
    with suppress(FileNotFoundError):  # a log was removed since it was listed
        return all(noted.get(log.name, 0) > log.stat().st_size / 2 for log in store.glob("*.log"))
    return False


@pytest.mark.long
def test_a_node_with_a_truncated_log_does_not_start(filled: LocalCluster) -> None:
    bad = filled.nodes[0]
    wait_for(lambda: can_stop(filled, bad.name), "the copies that were damaged are whole again")
    store = bad.directory / "db"
    wait_for(lambda: is_mostly_noted(store), "the node notes what it has synced")
    kill(bad)
    log = max(store.glob("*.log"), key=lambda file: file.stat().st_size)
    os.truncate(log, log.stat().st_size // 2)
    filled.start_node(bad)
    assert bad.process is not None
    assert bad.process.wait() != 0
    output = bad.log_tail()
    assert "synced writes are lost" in output
    assert "move the directory away" in output
    with kvstore.connect(filled.url, timeout=60) as db:
        assert db.get_many(list(KEYS)) == KEYS, "the other nodes serve"


@pytest.mark.long
def test_a_node_with_a_full_disk_refuses_writes_and_serves_reads(tmp_path: Path) -> None:
    """Without a small disk, the node gets a reserve that is larger than its disk."""
    reserve = ["--disk-reserve-bytes", str(SMALL_DISK_BYTES // 4)]
    with (
        small_disk(tmp_path / "disk", SMALL_DISK_BYTES) as is_small,
        running_cluster(tmp_path / "disk", nodes=1, extra=[*SMALL, *reserve]) as cluster,
    ):
        ballast = tmp_path / "disk" / "ballast"
        with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
            db.put_many(KEYS)
        if is_small:
            room = os.statvfs(ballast.parent)
            ballast.write_bytes(bytes(room.f_bavail * room.f_frsize - SMALL_DISK_BYTES // 8))
        else:
            restart(cluster, [*SMALL, "--disk-reserve-bytes", "1024GiB"])
        with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
            wait_for_refusal(lambda: db.put("other", 1, timeout=2))
            wait_for_refusal(lambda: db.incr("n", timeout=2))
            assert db.get("n") is None, "every increment was refused"
            assert db.get("key:1") == KEYS["key:1"]
            assert db.delete("key:1")
        assert "is full" in command_here("status", url=cluster.url).stdout
        if is_small:
            ballast.unlink()
        else:
            restart(cluster, [*SMALL, *reserve])
        with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
            wait_for(lambda: not is_refused(lambda: db.put("key:1", 1)), "there is room again")
            assert db.get("key:1") == 1


@pytest.mark.long
def test_a_node_that_is_only_read_outlasts_a_disk_that_others_fill(tmp_path):
    def problems():
        return command_here("status", url=cluster.url).stdout.replace("\n", " ")

    with small_disk(tmp_path / "disk", SMALL_DISK_BYTES) as is_small:
        if not is_small:
            pytest.skip("a small disk needs root")
        with (
            running_cluster(tmp_path / "disk", nodes=1, extra=SMALL) as cluster,
            kvstore.connect(cluster.url, timeout=WAIT_S) as db,
        ):
            db.put_many(KEYS)
            ballast = tmp_path / "disk" / "ballast"
            with pytest.raises(OSError, match="No space"):
                ballast.write_bytes(bytes(SMALL_DISK_BYTES))
            wait_for(lambda: "cannot write its files" in problems(), "a flush has failed")
            assert db.get("key:1") == KEYS["key:1"]
            ballast.unlink()
            wait_for(lambda: "no problems" in problems(), "the store has recovered")
            db.put("key:1", 1)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("mib", [300, pytest.param(1_024, marks=pytest.mark.longest)])
def test_deletes_free_a_disk_that_writes_alone_have_filled(tmp_path: Path, mib: int) -> None:
    """The store writes merged files before it deletes the old ones, so it needs room for both."""
    folder, keys, size_bytes = tmp_path / "disk", [], mib << 20
    with small_disk(folder, size_bytes) as is_small:
        if not is_small:
            pytest.skip("a small disk needs root")

        def free_bytes() -> int:
            room = os.statvfs(folder)
            return room.f_bavail * room.f_frsize

        with running_cluster(folder, nodes=1, extra=SMALL) as cluster:
            with kvstore.connect(cluster.url, timeout=10) as db, suppress(PartialFailure):
                while True:
                    rows = {f"{len(keys) + n}": os.urandom(50_000) for n in range(20)}
                    keys += rows
                    db.put_many(rows)
            assert len(keys) * 50_000 > size_bytes // 2, "most of the disk can be used"
            wanted = free_bytes() + len(keys) * 50_000 // 2
            with kvstore.connect(cluster.url, timeout=60) as db:
                db.delete_many(keys[: len(keys) * 2 // 3])
            restart(cluster, SMALL)  # and so the store writes the deletes to files at once
            with kvstore.connect(cluster.url, timeout=60) as db:
                wait_for(lambda: free_bytes() > wanted, "the space of deleted keys is free")
                wait_for(lambda: not is_refused(lambda: db.put("other", 1)), "there is room")


@pytest.mark.long
def test_a_node_that_missed_more_than_its_disk_holds_keeps_running(tmp_path: Path) -> None:
    """Its slots wait for it, since another node is dead, and continue when there is room."""
    reserve, free = 32 << 20, 24 << 20
    missed = {f"n:{n}": os.urandom(100_000) for n in range(400)}
    settings = ["--slot-count", "128", "--disk-reserve-bytes", str(reserve)]  # a little in each
    with small_disk(tmp_path / "n3", SMALL_DISK_BYTES) as is_small:
        if not is_small:
            pytest.skip("a small disk needs root")
        for name in ("n1", "n2"):
            (tmp_path / name).mkdir()
        with running_cluster(tmp_path, extra=settings) as cluster:
            _, dead, full = cluster.nodes
            ballast = full.directory / "ballast"
            room = os.statvfs(full.directory)
            ballast.write_bytes(bytes(room.f_bavail * room.f_frsize - free))
            wait_for(lambda: figures(full).get("disk_state"), "it is full")
            with kvstore.connect(cluster.url, timeout=30) as db:
                for key, value in missed.items():
                    db.put(key, value)
                dead.signal(signal.SIGKILL)
                wait_for(
                    lambda: not waits(db) or figures(full).get("disk_state") == SPENT,
                    "its slots wait",
                )
                assert waits(db), "writes wait for room"
                assert full.state == "running"
                ballast.unlink()
                wait_for(lambda: figures(full).get("disk_state") == "", "it has room")
                assert {key: db.get(key) for key in missed} == missed
            assert full.state == "running"


def waits(db: Client) -> bool:
    """Whether a delete waits in any slot."""
    try:
        db.delete_many([f"other:{n}" for n in range(100)], timeout=3)
    except KVError:
        return True
    return False


def restart(cluster: LocalCluster, settings: list[str]) -> None:
    cluster.nodes[0].stop()
    cluster.extra = settings
    cluster.start_node(cluster.nodes[0])
    cluster.wait_ready(WAIT_S)


def is_refused(write: Callable[[], object]) -> bool:
    try:
        write()
    except Overloaded as error:
        return "full" in str(error)
    return False


def wait_for_refusal(write: Callable[[], object]) -> None:
    """Repeat a write until it is refused because the disk is full.

    The write needs a short timeout, because the client retries until its deadline. On a busy
    machine the node may not answer within that timeout.
    """

    def is_refused_in_time() -> bool:
        with suppress(OutcomeUnknown, Unavailable):
            return is_refused(write)
        return False

    wait_for(is_refused_in_time, "the write is refused")


@pytest.mark.long
def test_a_node_exits_when_a_write_to_its_disk_fails(tmp_path: Path) -> None:
    """A limit on the size of its files makes the write fail."""
    acknowledged = 0
    with running_cluster(tmp_path, nodes=1) as cluster:
        (node,) = cluster.nodes
        assert node.process is not None
        resource.prlimit(node.process.pid, resource.RLIMIT_FSIZE, (2 << 20, 2 << 20))
        with kvstore.connect(cluster.url, timeout=10) as db, suppress(KVError):
            for n in range(10_000):
                db.put(f"k{n}", "x" * 10_000)
                acknowledged += 1
        assert node.process.wait() == LOST_DISK_STATUS
    assert 0 < acknowledged < 10_000
    assert "the disk failed" in node.log_path.read_text()
    engine = RocksEngine(node.directory / "db")
    stored = len(engine.scan(Table.RECORDS, b"", b"\xff" * 8, limit=100_000))
    engine.close()
    assert stored >= acknowledged, "every acknowledged write is stored"
