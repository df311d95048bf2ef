"""Point-in-time backups, taken from real nodes while others write, and what becomes of them."""

import asyncio
import errno
import os
import re
import threading
import time
from contextlib import contextmanager

import msgspec
import pytest

import kvstore
from kvstore import recipes
from kvstore.backup import nodes
from kvstore.backup.catalog import read_backup
from kvstore.backup.choice import Choice, Mode
from kvstore.backup.copying import back_up
from kvstore.backup.folders.local import LocalFolder
from kvstore.backup.folders.protocol import backup_names
from kvstore.backup.nodes import Nodes
from kvstore.backup.opened import open_backup
from kvstore.backup.restoring import PORTION_KEYS, Restoring
from kvstore.backup.retention import prune
from kvstore.cli.progress import Bar
from kvstore.client.address import parse_url
from kvstore.errors import (
    BadRequest,
    CorruptValue,
    PartialFailure,
    SetupError,
    VersionConflict,
)
from kvstore.node.snapshots.participant import HOLD_MS
from tests.support.cluster_processes import command_here, kill, running_cluster
from tests.support.disks import BrittleDisk
from tests.support.waiting import WAIT_S, wait_for

PAIRS = 20
LARGE = os.urandom(3_000_000)


@contextmanager
def writing_pairs(url):
    """Write rising numbers to pairs of keys, always the first key of a pair before the second."""
    stop, rounds = threading.Event(), [0] * PAIRS

    def write(pair):
        with kvstore.connect(url, timeout=60) as db:
            while not stop.is_set():
                for name in ("first", "second"):
                    db.put(f"{name}:{pair}", rounds[pair] + 1)
                rounds[pair] += 1

    threads = [threading.Thread(target=write, args=(pair,)) for pair in range(PAIRS)]
    for thread in threads:
        thread.start()
    try:
        wait_for(lambda: min(rounds) > 2, "all pairs are being written")
        yield rounds
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def pairs_in(folder):
    """Return the numbers of all pairs in the newest backup."""
    with kvstore.open(folder, read_only=True) as db:
        found = db.get_many(
            [f"{name}:{pair}" for name in ("first", "second") for pair in range(PAIRS)]
        )
    return [(found[f"first:{pair}"], found[f"second:{pair}"]) for pair in range(PAIRS)]


def slot_files(backup):
    return {slot.name for slot in backup.slots if slot is not None}


def take(url, folder, show=lambda *_: None):
    return asyncio.run(back_up(parse_url(url), LocalFolder(folder), show))


@pytest.mark.long
def test_a_backup_is_a_consistent_snapshot(fresh, tmp_path):
    """A second key of a pair is never there without the first one that was written before."""
    held_ms = []
    with writing_pairs(fresh.url) as rounds:
        for _ in range(3):
            before = list(rounds)
            held_ms.append(take(fresh.url, tmp_path).held_ms)
            after = list(rounds)
            for pair, (first, second) in enumerate(pairs_in(tmp_path)):
                assert first - second in (0, 1)
                assert before[pair] <= first <= after[pair] + 1
        # On a busy machine, several backups in a row can hold writes until the limit.
        deadline = time.monotonic() + WAIT_S
        while min(held_ms) > HOLD_MS and time.monotonic() < deadline:
            held_ms.append(take(fresh.url, tmp_path).held_ms)
    assert len(backup_names(LocalFolder(tmp_path))) == len(held_ms)
    assert 0 < min(held_ms) <= HOLD_MS
    listed = command_here("backup", "--list", str(tmp_path)).stdout
    assert f"writes waited for {held_ms[-1]} ms" in listed


@pytest.mark.long
def test_a_node_that_dies_costs_time_but_no_backup(fresh, tmp_path):
    with kvstore.connect(fresh.url, timeout=60) as db:
        db.put("large", LARGE)
        killed = []

        def kill_one(copied, total):
            if copied > 0.3 * total and not killed:
                killed.append(fresh.nodes[1])
                kill(fresh.nodes[1])

        with writing_pairs(fresh.url):
            found = take(fresh.url, tmp_path, kill_one)
        assert killed
        assert found.keys == 2 * PAIRS + 1
    assert all(first - second in (0, 1) for first, second in pairs_in(tmp_path))
    assert command_here("backup", "--check", str(tmp_path)).returncode == 0


@pytest.mark.long
def test_the_summary_counts_each_slot_once_after_a_lost_node(fresh, tmp_path, monkeypatch):
    advance = Bar.advance

    def advance_and_kill(bar, count, done):
        advance(bar, count, done)
        if bar.count == 2:
            kill(fresh.nodes[1])

    with kvstore.connect(fresh.url, timeout=60) as db:
        db.put_many({f"key:{n}": n for n in range(500)})
    monkeypatch.setattr(Bar, "advance", advance_and_kill)
    done = command_here("backup", str(tmp_path), url=fresh.url)
    assert f": {read_backup(LocalFolder(tmp_path)).slot_count} slots in " in done.stderr


@pytest.mark.long
def test_a_second_backup_copies_only_what_is_new(fresh, tmp_path):
    with kvstore.connect(fresh.url, timeout=60) as db:
        db.put_many({f"key:{n}": n for n in range(500)})
        db.put("large", LARGE)
        first = take(fresh.url, tmp_path)
        written = {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*") if path.is_file()}
        db.put("key:7", "new")
        second = take(fresh.url, tmp_path)
        names = slot_files(second) - slot_files(first)
        assert names  # more than one if a slot has changed its primary meanwhile
        new = {path for path in tmp_path.rglob("*") if path.is_file()} - written.keys()
        pieces = new.intersection(tmp_path.glob("pieces/*"))
        assert len(pieces) == 1
        assert new - pieces == {tmp_path / name for name in (*names, second.name)}
        assert all(path.stat().st_mtime_ns == at for path, at in written.items())
        folder = LocalFolder(tmp_path)
        assert prune(folder, 1) == 1
        assert len(backup_names(folder)) == 1
        assert command_here("backup", "--check", str(tmp_path)).returncode == 0
    with kvstore.open(tmp_path, read_only=True) as backup:
        assert backup.get("key:7") == "new"


def test_an_opened_backup_can_be_read_like_a_store(fresh, tmp_path):
    with kvstore.connect(fresh.url, timeout=60) as db:
        db.put_many({f"user:{n}": {"n": n} for n in range(300)})
        db.put_many({f"{{log}}{name}": 1 for name in ("a", "b1", "b2", "b3", "c")})
        db.put("page", b"<p>", content_type="text/html", ttl=1_000)
        db.put("large", LARGE)
        entry = db.get_entry("page")
        assert command_here("backup", str(tmp_path), url=fresh.url).returncode == 0
        assert "last backup: " in command_here("status", url=fresh.url).stdout
        db.delete_many([key for key, _ in db.scan()])
    with kvstore.open(tmp_path, read_only=True) as backup:
        assert backup.get("user:7") == {"n": 7}
        assert backup.get("none") is None
        assert backup.count("user:") == 300
        assert backup.scan_page("{log}", start="{log}b2", stop="{log}b3").keys == ["{log}b2"]
        first = backup.scan_page("{log}b", reverse=True, limit=2)
        rest = backup.scan_page("{log}b", reverse=True, cursor=first.cursor)
        assert (first.keys, rest.keys) == (["{log}b3", "{log}b2"], ["{log}b1"])
        assert sorted(value["n"] for _, value in backup.scan("user:")) == list(range(300))
        assert backup.get_entry("page") == entry
        assert backup.get("large") == LARGE
        with backup.open("large") as file:
            file.seek(2_000_000)
            assert file.read(10) == LARGE[2_000_000:2_000_010]
        with pytest.raises(BadRequest, match="can only be read"):
            backup.put("user:7", 1)
        with pytest.raises(BadRequest, match="never changes"):
            backup.watch("")


def test_a_restore_brings_back_what_is_missing(fresh, tmp_path):
    folder = str(tmp_path)
    with kvstore.connect(fresh.url, timeout=60) as db:
        db.put_many({f"user:{n}": n for n in range(300)})
        db.put("page", b"<p>", content_type="text/html", ttl=1_000)
        db.put("soon", 1, ttl=0.001)
        with db.open("large", "wb", content_type="model/x", sha256=True) as file:
            file.write(LARGE)
        page, large = db.get_entry("page"), db.get_entry("large")
        with recipes.lock(db, "nightly"):
            pass
        assert command_here("backup", folder, url=fresh.url).returncode == 0
        old = db.get_entry("user:1").version
        remembered = Remembered(db)
        db.delete_many([f"user:{n}" for n in range(100)] + ["page", "large"])
        db.put("user:200", "newer")

        done = command_here("restore", folder, "--keep-existing", url=fresh.url)
        assert done.returncode == 0, done.stderr
        assert db.get("user:1") == 1
        assert db.get_entry("user:1").version != old  # who remembers it has to read again
        remembered.check(db)
        with db.watch("user:", resume=remembered.token) as watch:  # goes on after the backup
            seen = [next(watch) for _ in range(100)]
        assert {event.key for event in seen} <= {f"user:{n}" for n in range(301)}
        assert db.get("user:200") == "newer"
        again = db.get_entry("page")
        assert (again.value, again.content_type) == (page.value, page.content_type)
        assert again.expires_at == page.expires_at
        assert db.get("large") == LARGE
        again = db.get_entry("large")
        assert (again.value, again.content_type) == (large.value, large.content_type)

        before = writes(fresh)
        done = command_here("restore", folder, "--keep-existing", url=fresh.url)
        assert "303 keys exist" in done.stderr
        assert writes(fresh) - before < 100  # a refused put costs much more than a get

        done = command_here("restore", folder, "--replace", url=fresh.url)
        assert done.returncode == 0
        assert "large Redis collections: 1 key" in done.stderr
        assert db.get("user:200") == 200
        remembered.check(db)
        beside = command_here("restore", folder, "--prefix=user:", "--into=old:", url=fresh.url)
        assert beside.returncode == 0
        assert db.get("old:user:5") == 5
        assert db.get("old:page") is None


def writes(cluster):
    """Return how many operations of clients were writes."""
    return sum(node.fetch("/v1/cluster/node")["writes_total"] for node in cluster.nodes)


class Remembered:
    """What programs remember of a cluster from before a restore."""

    def __init__(self, db):
        self.version = db.get_entry("user:1").version
        with recipes.lock(db, "nightly") as lock:
            self.fence = lock.fence
        with db.watch("user:") as watch:
            self.token = watch.token

    def check(self, db):
        """None of it is taken for new."""
        with pytest.raises(VersionConflict):
            db.put("user:1", "outdated", if_version=self.version)
        with recipes.lock(db, "nightly") as lock:
            assert lock.fence > self.fence


@pytest.mark.long
def test_a_node_that_dies_costs_time_but_no_restore(fresh, tmp_path):
    folder = LocalFolder(tmp_path)
    with kvstore.connect(fresh.url) as db:
        db.put_many({f"user:{n}": n for n in range(3 * PORTION_KEYS)})
        db.put("large", LARGE)
        choice = Choice(b"", b"again:", Mode.KEEP_EXISTING)
        restoring = Restoring(folder, take(fresh.url, tmp_path), db, choice)
        killed = []

        def kill_one(restored, share):
            if not killed:
                killed.append(fresh.nodes[1])
                kill(fresh.nodes[1])

        restoring.run(kill_one)
        assert killed
        assert restoring.counts == {"restored": 3 * PORTION_KEYS + 1}
        assert sum(1 for _ in db.scan("again:user:")) == 3 * PORTION_KEYS
        assert db.get("again:large") == LARGE


@pytest.mark.long
def test_a_restore_into_a_cluster_of_another_size(fresh, tmp_path):
    folder = str(tmp_path / "backup")
    with kvstore.connect(fresh.url, timeout=60) as db:
        db.put_many({f"user:{n}": n for n in range(300)})
        db.put("large", LARGE)
        remembered = Remembered(db)
        assert command_here("backup", folder, url=fresh.url).returncode == 0
        inside = command_here("backup", f"{fresh.url}/backups", url=fresh.url)
        assert (inside.returncode, "choose another place" in inside.stderr) == (2, True)
    with running_cluster(tmp_path / "one", 1, ["--slot-count", "64"]) as one:
        restored = command_here("restore", folder, url=one.url)
        assert restored.returncode == 0
        assert "slots, and this cluster has 64" in restored.stderr
        with kvstore.connect(one.url) as db:
            assert len(list(db.scan("user:"))) == 300
            assert db.get("large") == LARGE
            remembered.check(db)
            with pytest.raises(BadRequest, match="another cluster"):
                db.watch("user:", resume=remembered.token)
        place = f"{fresh.url.partition(',')[0]}/backups/one"  # a folder in another cluster
        assert command_here("backup", place, url=one.url).returncode == 0
        assert command_here("backup", "--check", place).returncode == 0


@pytest.mark.long
def test_a_backup_beside_stopped_slots_saves_the_others(tmp_path, monkeypatch):
    """Two of four nodes are dead, and with them the quorum of some slots."""
    monkeypatch.setattr(nodes, "LEADER_WAIT_S", 3.0)
    folder = str(tmp_path / "backups")
    keys = {f"user:{n}": n for n in range(300)}
    with running_cluster(tmp_path / "nodes", 4, ["--slot-count", "64"]) as cluster:
        with kvstore.connect(cluster.url, timeout=60) as db:
            db.put_many(keys)
        whole = command_here("backup", folder, url=cluster.url).stdout.split()[0]
        for node in cluster.nodes[:2]:
            kill(node)
        done = command_here("backup", "--keep", "1", folder, url=cluster.url)
        assert done.returncode == 3
        assert "slots have no leader that answers" in done.stderr
        assert "this backup is partial" in done.stderr
        assert "--data-dir" in done.stderr
        partial = done.stdout.split()[0]
        assert backup_names(LocalFolder(tmp_path / "backups")) == [whole]
        assert "slots are missing" in command_here("backup", "--list", folder).stdout
        with kvstore.open(folder, read_only=True) as backup:
            assert dict(backup.scan("user:")) == keys
        with open_backup(folder, name=partial) as backup:
            with pytest.raises(PartialFailure, match="is partial") as failure:
                backup.get_many(list(keys))
            assert 0 < len(failure.value.errors) < len(keys)
        for node in cluster.nodes[:2]:
            cluster.start_node(node)
        cluster.wait_ready(WAIT_S)
        assert command_here("backup", "--keep", "1", folder, url=cluster.url).returncode == 0
        assert partial not in command_here("backup", "--list", folder).stdout


@pytest.mark.long
def test_the_backup_of_a_survivor_that_leads_no_slot_names_dump(tmp_path, monkeypatch):
    def give_up(why):
        if "no leader" in why:
            monkeypatch.setattr(nodes, "SNAPSHOT_TIMEOUT_S", 0)

    take_snapshot = Nodes.take_snapshot
    monkeypatch.setattr(Nodes, "take_snapshot", lambda self, _: take_snapshot(self, give_up))
    with running_cluster(tmp_path / "nodes", 3, ["--slot-count", "1"]) as cluster:
        for node in cluster.nodes:
            kill(node)
        cluster.start_node(cluster.nodes[0])
        done = command_here("backup", str(tmp_path / "backups"), url=cluster.url)
    assert "kvstore dump FILE --data-dir" in done.stderr


class FullFolder(LocalFolder):
    """A folder on a full disk."""

    def write(self, name, pieces):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.mark.long
def test_a_backup_that_the_disk_does_not_keep_fails_and_deletes_none(fresh, tmp_path):
    """Writes succeed, because they end in memory; only a sync tells that they are lost."""
    folder = tmp_path / "backups"
    disk = BrittleDisk(folder, tmp_path / "ram")
    if not disk.make():
        disk.remove()
        pytest.skip("a disk that fails needs root, mkfs.ext4 and a loop device")
    try:
        with kvstore.connect(fresh.url, timeout=60) as db:
            db.put_many({f"user:{n}": n for n in range(100)})
            whole = take(fresh.url, folder)
            disk.fail()
            db.put_many({f"user:{n}": os.urandom(100_000) for n in range(100)})
        failed = command_here("backup", "--keep", "1", str(folder), url=fresh.url)
        assert failed.returncode == 2
        assert "cannot be written: " in failed.stderr
        assert backup_names(LocalFolder(folder)) == [whole.name]
        assert command_here("backup", "--check", str(folder)).returncode == 0
        disk.mend()
        assert command_here("backup", "--keep", "1", str(folder), url=fresh.url).returncode == 0
        assert backup_names(LocalFolder(folder)) != [whole.name]
    finally:
        disk.remove()


@pytest.mark.long
def test_the_order_of_backups_counts_and_not_their_dates(fresh, tmp_path, monkeypatch):
    """A clock was wrong when the first one was taken."""
    take_snapshot = Nodes.take_snapshot

    async def taken_ahead(self, say):
        snapshot = await take_snapshot(self, say)
        return msgspec.structs.replace(snapshot, taken_ms=snapshot.taken_ms + 400 * 86_400_000)

    folder = str(tmp_path)
    with kvstore.connect(fresh.url, timeout=60) as db:
        db.put("color", "old")
        monkeypatch.setattr(Nodes, "take_snapshot", taken_ahead)
        first = command_here("backup", folder, url=fresh.url)
        ahead = first.stdout.split()[0]
        assert f"{ahead} has a date in the future" in first.stderr
        monkeypatch.undo()
        db.put("color", "new")
        names = []
        for _ in range(2):
            done = command_here("backup", folder, url=fresh.url)
            assert f"{ahead} has a date in the future" in done.stderr
            names.append(done.stdout.split()[0])
        assert backup_names(LocalFolder(tmp_path)) == [ahead, *names]
        status = command_here("status", url=fresh.url).stdout
        assert re.search(r"last backup: (\d+m)?\d+s ago", status)
        last = command_here("backup", "--keep", "1", folder, url=fresh.url)
        assert "in the future" not in last.stderr
        assert backup_names(LocalFolder(tmp_path)) == [last.stdout.split()[0]]
        db.delete("color")
        assert command_here("restore", folder, url=fresh.url).returncode == 0
        assert db.get("color") == "new"


@pytest.mark.long
def test_damage_and_unfinished_backups_are_noticed(fresh, tmp_path):
    folder = str(tmp_path)
    with kvstore.connect(fresh.url, timeout=60) as db:
        db.put_many({f"user:{n}": n for n in range(100)})
        db.put("large", LARGE)
    assert command_here("backup", folder, url=fresh.url).returncode == 0
    file = next(path for path in (tmp_path / "values").iterdir())
    with file.open("r+b") as content:
        content.seek(2_000_000)
        content.write(b"damage")
    with kvstore.open(folder, read_only=True) as db:
        with pytest.raises(CorruptValue, match="of the backup is damaged"):
            db.get("large")
        with db.open("large") as value:
            value.seek(2_500_000)
            assert value.read() == LARGE[2_500_000:], "the other parts are intact"
    checked = command_here("backup", "--check", folder)
    assert checked.returncode == 2
    assert file.name in checked.stderr
    with kvstore.connect(fresh.url, timeout=60) as db:  # the rest of it is restored
        db.delete_many([key for key, _ in db.scan()])
        restored = command_here("restore", folder, url=fresh.url)
        assert restored.returncode == 2
        assert file.name in restored.stderr
        assert len(list(db.scan("user:"))) == 100
        assert db.get("large") is None
        db.put("large", LARGE)
    with pytest.raises(SetupError, match="No space left"):
        asyncio.run(back_up(parse_url(fresh.url), FullFolder(tmp_path / "full"), lambda *_: None))
    wait_for(
        lambda: "is not complete" in command_here("status", url=fresh.url).stdout, "it is noticed"
    )
    description = next(tmp_path.glob("*.backup"))
    description.rename(description.with_suffix(".away"))
    with pytest.raises(SetupError, match="no complete backup"):
        kvstore.open(folder, read_only=True)
    assert "no complete backup" in command_here("restore", folder, url=fresh.url).stderr
    assert command_here("backup", folder, url=fresh.url).returncode == 0  # goes on with the rest
    assert read_backup(LocalFolder(tmp_path)).keys == 101
