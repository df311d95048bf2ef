"""The work of compaction follows the change, and wasted space returns."""

import os
import shutil
from contextlib import closing
from types import SimpleNamespace

import pytest

import kvstore
from kvstore.storage import compaction
from kvstore.storage.disk_space import MIB
from kvstore.storage.engine import Table
from kvstore.storage.rocksdb import RocksEngine
from kvstore.storage.table_files import KeyRange, TableFile, split_keys, tiny_file_ranges
from kvstore.storage.waste import Waste
from tests.support.disks import copy_open_store, flip_in_tables
from tests.support.waiting import WAIT_S, wait_for

KEYS = [b"%06d" % number for number in range(100)]
VALUE_BYTES = 80_000


@pytest.fixture(autouse=True)
def close_waits_for_compactions(monkeypatch):
    monkeypatch.setattr(compaction, "CLOSE_S", WAIT_S)


def opened(path):
    engine = RocksEngine(path, is_embedded=True)
    engine.resume_compactions()
    return closing(engine)


def write(engine, keys, size):
    """Put random values of this size, or delete the keys if it is None."""
    batch = engine.batch()
    batch.change(Table.RECORDS, [(key, size and os.urandom(size)) for key in keys])
    engine.write(batch)


def values_on_disk(path):
    return sum(file.stat().st_size for file in path.glob("*.sst")) // VALUE_BYTES


def compact(engine):
    engine.compact()
    wait_for(lambda: engine.compaction_status().state != "running", "the compaction ends")
    return engine.compaction_status()


@pytest.fixture
def store(tmp_path):
    with opened(tmp_path / "db") as engine:
        write(engine, KEYS, VALUE_BYTES)
        engine._db.compact_range(None, None)
    return tmp_path / "db"


@pytest.mark.long
def test_a_few_small_deletes_in_each_run_rewrite_nothing(store):
    files = set(store.glob("*.sst"))
    for run in range(18):
        with opened(store) as engine:
            sessions = [b"%b:%d" % (key, run) for key in KEYS[::5]]
            write(engine, sessions, 10)
            write(engine, sessions, None)
    assert files <= set(store.glob("*.sst"))


def put_text(engine, keys, size):
    text = (b'{"name": "a customer", "city": "a city"}' * size)[:size]
    batch = engine.batch()
    batch.change(Table.RECORDS, [(key, text) for key in keys])
    engine.write(batch)


@pytest.fixture
def text_store(tmp_path, monkeypatch):
    """Return a function that stores 2 MB of repetitive values of a size, and returns their keys."""
    monkeypatch.setattr(compaction, "WASTE_BYTES_MIN", 1)

    def fill(size):
        keys = [b"%06d" % number for number in range(2_000_000 // size)]
        with opened(tmp_path) as engine:
            put_text(engine, keys, size)
            engine._db.compact_range(None, None)
        return keys

    return fill


@pytest.mark.parametrize("size", [500, 10_000])
@pytest.mark.parametrize(("every", "is_rewritten"), [(50, False), (2, True)])
def test_waste_is_measured_compressed(text_store, tmp_path, size, every, is_rewritten):
    keys = text_store(size)
    files = set(tmp_path.glob("*.sst"))
    with opened(tmp_path) as engine:
        put_text(engine, keys[::every], size)
    assert bool(files - set(tmp_path.glob("*.sst"))) == is_rewritten


def test_small_random_values_among_repetitive_ones_count_in_full(text_store, tmp_path):
    text_store(500)
    keys = [b"random %d" % number for number in range(100)]
    with opened(tmp_path) as engine:
        write(engine, keys, 768)
    with opened(tmp_path) as engine:
        write(engine, keys, None)
        assert engine._compactor.waste.size_bytes >= 0.9 * 768 * len(keys)


def test_large_random_values_among_repetitive_ones_count_in_full(text_store, tmp_path):
    text_store(500)
    with opened(tmp_path) as engine:
        write(engine, [b"random"], VALUE_BYTES)
    with opened(tmp_path) as engine:
        write(engine, [b"random"], None)
        assert engine._compactor.waste.size_bytes >= VALUE_BYTES


def test_the_time_that_a_scan_loses_among_tombstones_counts_as_waste(tmp_path):
    with opened(tmp_path) as engine:
        write(engine, [b"%06d" % number for number in range(1_000)], None)
        before = engine._compactor.waste.size_bytes
        assert engine.scan(Table.RECORDS, b"", b"z", limit=1) == []
        assert engine._compactor.waste.size_bytes > before


def test_a_periodic_flush_leaves_small_changes_in_the_write_buffer(store):
    with opened(store) as engine:
        write(engine, [b"session"], None)
        engine.flush(MIB)
        assert engine._db.property_int_value("rocksdb.num-entries-active-mem-table") == 1


@pytest.mark.parametrize(("new_size", "left"), [(None, 75), (1, 75), (VALUE_BYTES, 100)])
def test_a_quarter_of_waste_is_freed_beside_small_writes(store, new_size, left):
    with opened(store) as engine:
        write(engine, [b"views%d" % number for number in range(300)], 1)
        write(engine, KEYS[:33] if new_size == VALUE_BYTES else KEYS[:25], new_size)
        engine.flush(MIB)
        limit = (left + 10) * VALUE_BYTES
        wait_for(lambda: engine.stats().disk_bytes < limit, "the space is free")


def test_the_waste_of_several_runs_and_of_a_killed_one_adds_up(store, tmp_path):
    with opened(store) as engine:
        write(engine, KEYS[:15], None)
    assert values_on_disk(store) == 100
    with opened(store) as engine:
        write(engine, KEYS[15:25], None)
        killed = copy_open_store(store, tmp_path / "killed")
    with opened(killed):
        pass
    assert values_on_disk(killed) == values_on_disk(store) == 75


def test_waste_is_not_forgotten_when_a_close_cancels_the_compaction(store, monkeypatch):
    with monkeypatch.context() as patch, opened(store) as engine:
        patch.setattr(compaction, "CLOSE_S", 0)
        write(engine, KEYS[:50], None)
    with opened(store):
        pass
    assert values_on_disk(store) == 50


@pytest.mark.long
def test_a_full_disk_needs_less_waste(tmp_path, monkeypatch):
    with kvstore.open(tmp_path, timeout=WAIT_S) as db:
        for key in KEYS:
            db.put(key, os.urandom(VALUE_BYTES))
    disk = SimpleNamespace(total=1 << 40, free=400 * MIB)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    with kvstore.open(tmp_path, timeout=WAIT_S) as db:
        db.delete_many(KEYS[:15])
    assert values_on_disk(tmp_path / "db") == 85


@pytest.mark.long
def test_short_runs_leave_few_files(store):
    for run in range(30):
        with opened(store) as engine:
            write(engine, [b"result%03d" % run], 1)
    assert len(list(store.glob("*.sst"))) < 20


@pytest.mark.long
def test_the_tiny_files_of_earlier_releases_are_merged(tmp_path):
    with closing(RocksEngine(tmp_path)) as engine:
        for key in KEYS[:30]:
            write(engine, [key], 1)
            engine._db.compact_range(key, key)
    assert len(list(tmp_path.glob("*.sst"))) >= 30
    with opened(tmp_path) as engine:
        assert all(engine.get_many(Table.RECORDS, KEYS[:30]))
    assert len(list(tmp_path.glob("*.sst"))) == 1


def test_a_requested_compaction_stops_if_the_disk_lacks_room(store, monkeypatch):
    files = set(store.glob("*.sst"))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1 << 40, free=MIB))
    with opened(store) as engine:
        assert "more free space" in compact(engine).error
    assert files == set(store.glob("*.sst"))


def test_a_requested_compaction_reports_a_bad_block(store):
    with opened(store) as engine:
        value = engine.get(Table.RECORDS, KEYS[50])
    flip_in_tables(store, value)
    with opened(store) as engine:
        assert "damaged" in compact(engine).error


def test_the_estimate_is_close_for_a_periodic_workload():
    waste = Waste(0, lambda key: bytes(995) if key == b"large" else None)
    for _ in range(4_000):
        waste.add([b"large", b"a", b"b", b"c"] * 16, [])
    assert waste.size_bytes == pytest.approx(64_000_000, rel=0.15)


def test_steps_cover_all_keys_and_are_bounded():
    files = [TableFile(6, b"k%03d" % n, b"k%03dz" % n, 10) for n in range(150)]
    assert split_keys([], 1) == [KeyRange()]
    assert split_keys(files, 1_000) == [(None, b"k099z"), (b"k099z\0", None)]
    assert tiny_file_ranges(files) == [(b"k000", b"k127z"), (b"k128", b"k149z")]
    assert not tiny_file_ranges([TableFile(6, bytes([n]), bytes([n]), 10) for n in range(128)])
