"""When a disk counts as full, without rapid changes around the limit."""

import os
import shutil
from contextlib import suppress
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

import kvstore
from kvstore.cluster.slot_table import SlotTable
from kvstore.errors import OutcomeUnknown, Overloaded
from kvstore.node.clock import SystemClock
from kvstore.node.status.health import CHECK_INTERVAL_MS, Health
from kvstore.node.ticker import Ticker
from kvstore.storage.content_files import ContentFiles
from kvstore.storage.disk_space import DiskSpace
from kvstore.storage.engine import Table
from kvstore.storage.memory import MemoryEngine
from kvstore.storage.rocksdb import RocksEngine
from kvstore.storage.tick_store import TickStore
from tests.support.waiting import wait_for

MIB = 1_048_576


class Clock(SystemClock):
    """A clock that jumps to the next check of the disk whenever it is read."""

    time_ms = 0

    def now_ms(self) -> int:
        self.time_ms += CHECK_INTERVAL_MS
        return self.time_ms


def test_a_disk_is_full_below_its_reserve_until_an_eighth_more_is_free(tmp_path: Path) -> None:
    free = iter((800, 800, 799, 800, 899, 900, 899, 800, 799))
    space = DiskSpace(tmp_path, 800, free.__next__)
    seen = [space.measure() for _ in range(8)]
    assert seen == [False, True, True, True, False, False, False, True]
    assert space.free_bytes == 799


def test_the_reserve_counts_as_spent_when_half_of_it_is_used(tmp_path: Path) -> None:
    free = iter((800, 400, 399, 449, 450))
    space = DiskSpace(tmp_path, 800, free.__next__)
    assert [(space.measure(), space.spent) for _ in range(4)] == [
        (True, False),
        (True, True),
        (True, True),
        (True, False),
    ]


def test_what_the_engine_needs_beyond_half_of_the_reserve_is_not_free(tmp_path: Path) -> None:
    merges = iter((400, 500, 2_000, 0))
    space = DiskSpace(tmp_path, 800, lambda: 1_000, merge_bytes=merges.__next__)
    assert [(space.measure(), space.free_bytes) for _ in range(4)] == [
        (False, 1_000),
        (False, 900),
        (True, 0),
        (False, 1_000),
    ]


def test_without_a_reserve_a_disk_is_never_full(tmp_path: Path) -> None:
    assert not DiskSpace(tmp_path, 0, lambda: 0).measure()


def test_a_small_disk_has_a_small_reserve(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The usual reserve of half a gigabyte is larger than some volumes."""
    for size, reserve in ((300, 30), (5_000, 500), (500_000, 512)):
        found = SimpleNamespace(total=size * MIB, free=size * MIB)
        monkeypatch.setattr(shutil, "disk_usage", lambda _, found=found: found)
        assert DiskSpace(tmp_path, None).reserve_bytes == reserve * MIB


def test_a_real_disk_is_full_only_with_a_reserve_beyond_its_size(tmp_path: Path) -> None:
    space = DiskSpace(tmp_path, 1)
    assert not space.measure()
    assert space.free_bytes > 1
    assert DiskSpace(tmp_path, 1 << 60).measure()


def test_a_disk_that_does_not_answer_keeps_its_figure(tmp_path: Path) -> None:
    """The node's timer asks it, and everything else waits for that timer."""
    disk = tmp_path / "disk"
    disk.mkdir()
    space = DiskSpace(disk, 1)
    before = space.free_bytes
    disk.rmdir()
    assert not space.measure()
    assert space.free_bytes == before


def bytes_under(folder: Path) -> int:
    total = 0
    for file in folder.rglob("*"):
        with suppress(FileNotFoundError):  # a compaction has removed it
            total += file.stat().st_size
    return total


def stop_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node's timer may rest for a second, in which a client can write hundreds of megabytes."""
    monkeypatch.setattr(Ticker, "run", lambda _: None)
    monkeypatch.setattr(Ticker, "hurry", lambda _: None)


@pytest.mark.long
def test_writes_between_two_timer_ticks_do_not_use_up_the_reserve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    size_bytes, reserve_bytes, value_bytes = 48 * MIB, 32 * MIB, MIB // 2

    def usage(_: Path) -> SimpleNamespace:
        return SimpleNamespace(total=size_bytes, free=size_bytes - bytes_under(tmp_path))

    def fill(db: kvstore.Client) -> None:
        for number in range(size_bytes // value_bytes):
            with suppress(OutcomeUnknown):  # a busy machine; only a refusal ends the loop
                db.put(f"{number}", os.urandom(value_bytes), timeout=2)

    monkeypatch.setattr(shutil, "disk_usage", usage)
    with kvstore.open(tmp_path, durability="os", disk_reserve_bytes=reserve_bytes) as db:
        stop_timers(monkeypatch)
        with pytest.raises(Overloaded, match="is full"):
            fill(db)
        assert usage(tmp_path).free > reserve_bytes // 2


def test_the_files_of_large_values_make_a_check_of_the_free_space_due(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Their content is in no batch."""
    checks: list[int] = []

    def usage(_: Path) -> SimpleNamespace:
        checks.append(bytes_under(tmp_path))
        return SimpleNamespace(total=1_000 * MIB, free=1_000 * MIB)

    with kvstore.open(tmp_path, disk_reserve_bytes=32 * MIB) as db:
        stop_timers(monkeypatch)
        monkeypatch.setattr(shutil, "disk_usage", usage)
        for number in range(3):
            db.put(f"{number}", os.urandom(2 * MIB))
    assert max(checks, default=0) >= 5 * MIB


@pytest.mark.long
def test_an_upload_writes_no_more_files_once_the_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The files of several refused uploads would use up the reserve before they are deleted."""
    disk = SimpleNamespace(total=1_000 * MIB, free=1_000 * MIB)
    written: set[bytes] = set()
    write = ContentFiles.write

    def recorded_write(files, contents, *rest):
        joined = b"".join(contents)
        written.update(word for word in (b"fits", b"late") if word in joined)
        return write(files, contents, *rest)

    def pieces(db):
        yield b"fits" * 4 * MIB
        disk.free = MIB
        with suppress(Overloaded):
            while True:
                db.put("probe", 1, timeout=1)
        yield b"late" * 4 * MIB

    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    monkeypatch.setattr(ContentFiles, "write", recorded_write)
    with kvstore.open(tmp_path) as db, pytest.raises(Overloaded, match="is full"):
        db.put("large", pieces(db), timeout=1)
    assert written == {b"fits"}


@pytest.mark.long
def test_deletes_make_room_on_a_full_disk(tmp_path: Path) -> None:
    """Deletes of large values are too few to fill a write buffer, which alone would free the
    space."""
    engine = RocksEngine(tmp_path / "db", cache_bytes=8 * MIB)
    space = DiskSpace(tmp_path, 10 * MIB, lambda: 190 * MIB - engine.stats().disk_bytes)
    table = SlotTable(1, 1, TickStore(MemoryEngine()), Random(0))
    health = Health(table, space, engine, str, Clock())

    def is_full() -> bool:
        health.tick()
        return space.full

    keys = [bytes((number,)) for number in range(185)]
    for key in keys:
        batch = engine.batch()
        batch.put(Table.RECORDS, key, os.urandom(MIB))
        engine.write(batch)
    wait_for(is_full, "it is full")
    batch = engine.batch()
    batch.change(Table.RECORDS, [(key, None) for key in keys])
    engine.write(batch)
    wait_for(lambda: not is_full(), "there is room")
    engine.close()
