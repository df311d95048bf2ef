"""A store opens with one whole state, or is refused with all its files unchanged."""

import os
import shutil
import tempfile
from contextlib import closing, suppress
from random import Random

import pytest

from kvstore.storage.engine import EngineCorruption, EngineError, Table
from kvstore.storage.log_format import fragments
from kvstore.storage.rocksdb import RocksEngine
from kvstore.storage.rocksdb_manifest import current_manifest, read_manifest
from kvstore.storage.store_check import check_store
from tests.support.disks import copy_open_store


def opened(path):
    return closing(RocksEngine(path, cache_bytes=8 << 20))


def write(engine, *keys):
    """Write each key to all tables, in a batch of its own, without a sync."""
    for key in keys:
        batch = engine.batch()
        for table in Table:
            batch.put(table, key.encode(), b"")
        engine.write(batch)


def start_new_log(engine):
    engine._tables[Table.RECORDS].flush()


def keys_of(path):
    """Return the keys of a store, which must be the same in all tables."""
    with opened(path) as engine:
        (keys,) = {b"".join(dict(engine.scan(table, b"", b"~", limit=99))) for table in Table}
    return keys.decode()


def logs(path):
    return sorted(path.glob("*.log"))


def assert_refused(path, cause):
    before = {file: file.read_bytes() for file in path.iterdir()}
    with pytest.raises(EngineCorruption, match=cause):
        RocksEngine(path)
    assert {file: file.read_bytes() for file in path.iterdir()} == before


@pytest.fixture
def store(tmp_path):
    """A closed store with the key "a"."""
    with opened(tmp_path / "db") as engine:
        write(engine, "a")
    return tmp_path / "db"


def as_if_killed(path):
    return copy_open_store(path, path.with_name("killed"))


def test_a_closed_store_needs_no_log(store):
    for log in logs(store):
        log.unlink()
    assert keys_of(store) == "a"


def test_a_deleted_log_is_noticed_from_its_first_sync_on(store, monkeypatch):
    with opened(store) as engine:
        write(engine, "b")
        engine.sync()
        killed = as_if_killed(store)
    logs(killed)[-1].unlink()
    monkeypatch.setattr(tempfile, "tempdir", str(store / "no such directory"))
    assert_refused(killed, "log was deleted")


@pytest.mark.parametrize("which", [-3, -2, -1])
def test_each_of_several_logs_is_needed(store, which):
    with opened(store) as engine:
        write(engine, "b")
        engine.sync_and_mark()
        for key in "cd":
            write(engine, key.upper())
            start_new_log(engine)
            write(engine, key)
            engine.sync_and_mark()
        killed = as_if_killed(store)
    logs(killed)[which].unlink()
    assert_refused(killed, "synced writes are lost")


def test_writes_are_kept_if_the_logs_of_an_open_store_are_deleted(store):
    with opened(store) as engine:
        for log in logs(store):
            log.unlink(missing_ok=True)
        write(engine, "b")
        engine.sync()
        assert keys_of(as_if_killed(store)) == "ab"


@pytest.mark.parametrize("is_copy", [False, True])
def test_writes_are_kept_if_the_log_of_an_open_store_is_replaced(store, is_copy):
    """logrotate leaves an empty file under the log's name, and rsync or git leave a copy."""
    with opened(store) as engine:
        write(engine, "b")
        engine.sync_and_mark()
        log = logs(store)[-1]
        rotated = log.rename(f"{log}.1")
        log.write_bytes(rotated.read_bytes() if is_copy else b"")
        write(engine, "c")
        engine.sync_and_mark()
        write(engine, "d")
        engine.sync()
        assert keys_of(as_if_killed(store)) == "abcd"


def test_a_truncated_manifest_is_refused(store):
    manifest = current_manifest(store)
    os.truncate(manifest, manifest.stat().st_size - 100)
    assert_refused(store, "is truncated")


@pytest.mark.long
@pytest.mark.parametrize("runs", ["a", "ab"])
@pytest.mark.parametrize("ending", ["db", "killed"])
def test_no_cut_of_the_manifest_loses_a_write(tmp_path, runs, ending):
    for key in runs:
        with opened(tmp_path / "db") as engine:
            write(engine, key)
            engine.sync()
            if key == runs[-1]:
                as_if_killed(tmp_path / "db")
    assert check_store(tmp_path / ending) == {}
    for _, end in fragments(current_manifest(tmp_path / ending)):
        path = shutil.copytree(tmp_path / ending, tmp_path / str(end))
        os.truncate(current_manifest(path), end - 1)
        with suppress(EngineError):
            assert keys_of(path) == runs


@pytest.mark.parametrize("closed_runs", ["", "b"])
def test_a_copy_over_a_killed_store_is_refused(store, closed_runs):
    copy = shutil.copytree(store, store.with_name("copy"))
    for key in closed_runs:
        with opened(store) as engine:
            write(engine, key)
    with opened(store) as engine:
        write(engine, "c")
        killed = as_if_killed(store)
    shutil.copytree(copy, killed, dirs_exist_ok=True)
    assert_refused(killed, "mixes two states")


def test_a_copy_over_a_closed_store_opens(store):
    copy = shutil.copytree(store, store.with_name("copy"))
    with opened(store) as engine:
        write(engine, "b")
    shutil.copytree(copy, store, dirs_exist_ok=True)
    assert keys_of(store) == "a"
    assert keys_of(store) == "a"


def test_unsynced_writes_after_a_gap_are_dropped(store):
    """A power cut kept a newer log, but not the end of the older one. A copy can do the same."""
    with opened(store) as engine:
        write(engine, "b")
        engine.sync_and_mark()
        copy = copy_open_store(store, store.with_name("copy"))
        write(engine, "c")
        start_new_log(engine)
        write(engine, "d")
        shutil.copy(logs(store)[-1], copy)
    assert keys_of(copy) == "ab"


def test_files_of_other_programs_are_not_logs(store):
    for name in ("app.log", "._000004.log"):
        (store / name).write_bytes(b"text\0\0\0\0\0\0\0\0")
    assert keys_of(store) == "a"
    assert (store / "app.log").stat().st_size == 12


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_healthy_stores_pass_and_rocksdb_agrees_about_their_manifest(tmp_path, seed):
    rng = Random(seed)
    path = tmp_path / "db"
    for run in range(6):
        with opened(path) as engine:
            for table in engine._tables:  # so that no file changes while it is copied
                table.set_options({"disable_auto_compactions": "true"})
            for step in range(rng.randrange(12)):
                batch = engine.batch()
                table = rng.choice(list(Table))
                match rng.randrange(5):
                    case 0:
                        engine._tables[table].flush()
                    case 1:
                        engine.sync_and_mark()
                    case 2:
                        batch.delete_range(table, b"a", rng.choice([b"a", b"z"]))
                    case _:
                        batch.put(table, b"k", bytes(rng.choice([1, 70_000])))
                if len(batch):
                    engine.write(batch)
                assert check_store(copy_open_store(path, tmp_path / f"{run}.{step}")) == {}
            oldest = engine._int_property(Table.RECORDS, "rocksdb.min-log-number-to-keep")
            assert read_manifest(current_manifest(path)).oldest_log == oldest
            if rng.random() < 0.5:
                path = copy_open_store(path, tmp_path / f"killed{run}")
