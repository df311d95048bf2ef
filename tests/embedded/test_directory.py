"""What a store leaves in its directory, and stores without a directory."""

import asyncio
import os
import runpy
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

import kvstore
from kvstore.node import garbage_collection, ticker
from kvstore.pyinstaller import hook_directories
from kvstore.storage import content_files, rocksdb_options
from kvstore.storage.datadir import DataDir
from kvstore.storage.engine import Table
from kvstore.storage.keyspace import ABOVE_ALL
from kvstore.storage.opening import read_store
from tests.support.owners import end_owner
from tests.support.waiting import WAIT_S

posix_only = pytest.mark.skipif(sys.platform == "win32", reason="it needs Linux or macOS")


@posix_only
def test_no_damaged_store_is_deleted_in_a_directory_that_has_replaced_ours(tmp_path):
    with DataDir.open(tmp_path / "data") as directory:
        (directory.path / "damaged-1").mkdir()
        (store,) = directory.damaged_stores()
        directory.path.rename(tmp_path / "moved")
        store.mkdir(parents=True)
        with suppress(FileNotFoundError):
            directory.delete_damaged_store(store)
    assert store.exists()


async def test_each_store_in_memory_is_private_and_leaves_no_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with kvstore.open(":memory:", timeout=WAIT_S) as db:
        db.put("large", bytes(2 << 20))
        db.transact(lambda tx: (tx.put("a", 1), tx.put("b", 2)))
        assert (db.get("a"), db.get("large")) == (1, bytes(2 << 20))
        async with kvstore.open_async(":memory:", timeout=WAIT_S) as other:
            assert await other.get("a") is None
    with pytest.raises(kvstore.BadRequest, match="is private"):
        kvstore.open(":memory:", shared=True)
    assert not os.listdir()


@pytest.mark.long
def test_a_store_in_memory_needs_no_engine(tmp_path):
    program = "import sys, kvstore; sys.modules['rocksdict'] = None; kvstore.open(':memory:')"
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True, timeout=WAIT_S)


@posix_only
def test_an_existing_folder_named_memory_opens_with_a_warning(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    with kvstore.open("./:memory:", timeout=WAIT_S) as db:
        db.put("a", 1)
    with kvstore.open(":memory:", timeout=WAIT_S) as db:
        assert db.get("a") == 1
    assert "not in memory" in caplog.text


MIB = 1 << 20


def mib_in(directory):
    return sum(file.stat().st_size for file in directory.rglob("*")) // MIB


@pytest.fixture
def no_time_limit(monkeypatch):
    monkeypatch.setattr(garbage_collection, "CLOSE_S", WAIT_S)


def reopen(directory, *, later_s=0):
    """Open and close the store, while the wall clock is ahead by `later_s`."""
    time_ns = time.time_ns
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "time_ns", lambda: time_ns() + later_s * 10**9)
        patch.setattr(time, "time", lambda: time.time_ns() / 10**9)
        kvstore.open(directory).close()


@pytest.mark.long
@pytest.mark.usefixtures("no_time_limit")
@pytest.mark.parametrize("durability", ["disk", "os"])
def test_short_runs_free_replaced_deleted_and_expired_values(tmp_path, durability):
    for run in range(4):
        value = os.urandom(2 * MIB)
        with kvstore.open(tmp_path, durability=durability, timeout=WAIT_S) as db:
            db.put("replaced", value)
            db.put(f"expired:{run}", value, ttl=1_000)
            db.put("deleted", value)
            db.delete("deleted")
    reopen(tmp_path, later_s=2_000)
    assert mib_in(tmp_path) <= 3
    with kvstore.open(tmp_path, timeout=WAIT_S) as db:
        assert db.get("replaced") == value


@pytest.mark.long
def test_a_close_that_runs_out_of_time_is_continued_by_the_next(tmp_path, monkeypatch):
    monkeypatch.setattr(garbage_collection, "CLOSE_S", 0)
    with kvstore.open(tmp_path, timeout=WAIT_S) as db:
        for _ in range(2):
            db.put("a", os.urandom(2 * MIB))
    assert mib_in(tmp_path) == 4
    for _ in range(4):  # each close checks at least one part
        reopen(tmp_path)
    assert mib_in(tmp_path) == 2


@pytest.mark.long
@pytest.mark.usefixtures("no_time_limit")
def test_a_short_run_deletes_the_files_that_a_crash_has_left(tmp_path, monkeypatch):
    with kvstore.open(tmp_path, timeout=WAIT_S) as db:
        db.put("a", os.urandom(2 * MIB))
    (content,) = tmp_path.rglob(content_files.FOLDER)
    (content / bytes(content_files.NUMBER_BYTES).hex()).write_bytes(bytes(MIB))
    # The run ends before the node's own collector has done anything.
    monkeypatch.setattr(garbage_collection.GarbageCollection, "run", lambda _: asyncio.Future())
    reopen(tmp_path)
    assert mib_in(tmp_path) == 2


@posix_only
@pytest.mark.long
@pytest.mark.usefixtures("no_time_limit")
def test_readers_and_uploads_that_outlive_an_owner_keep_their_grace_periods(tmp_path):
    value = os.urandom(2 * MIB)
    with kvstore.open(tmp_path, timeout=WAIT_S) as db:
        db.put("a", value)
    with kvstore.open(tmp_path, shared=True, timeout=WAIT_S) as db:
        with db.open("a") as reader, db.open("b", "wb") as writer:
            for _ in range(10):
                writer.write(value)
            db.delete("a")
            end_owner(tmp_path)
            reopen(tmp_path)
            assert reader.read() == value
            end_owner(tmp_path)
            reopen(tmp_path)
            reopen(tmp_path, later_s=60)
        assert db.get("b") == 10 * value
    end_owner(tmp_path)
    assert mib_in(tmp_path) == 20


@pytest.mark.long
@pytest.mark.usefixtures("no_time_limit")
def test_a_run_that_ends_before_its_first_timer_deletes_expired_keys(tmp_path, monkeypatch):
    monkeypatch.setattr(ticker, "TICK_INTERVAL_S", WAIT_S)
    monkeypatch.setattr(ticker, "REST_INTERVAL_S", WAIT_S)
    with kvstore.open(tmp_path, timeout=WAIT_S) as db:
        db.put_many({f"page:{number}": 1 for number in range(500)}, ttl=1_000)
    reopen(tmp_path, later_s=2_000)
    with read_store(tmp_path) as engine:
        rows = engine.scan(Table.RECORDS, b"", ABOVE_ALL, limit=1_000)
    assert not [key for key, _ in rows if b"page:" in key]


def test_the_hook_for_pyinstaller_names_the_lazy_modules_and_the_engine_defaults():
    hook = runpy.run_path(os.path.join(*hook_directories(), "hook-kvstore.py"))
    assert set(hook["hiddenimports"]) >= set(kvstore._MODULES.values())
    ((source, target),) = hook["datas"]
    assert Path(source) == Path(kvstore.__file__).parents[1] / target == rocksdb_options._DEFAULTS
