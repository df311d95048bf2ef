"""A store and its copy with hard links (`cp -al`) do not affect each other."""

import os
import shutil
from contextlib import closing

import kvstore
from kvstore.storage.engine import Table
from kvstore.storage.rocksdb import RocksEngine
from tests.support.disks import copy_open_store


def contents(folder):
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def test_both_copies_of_a_closed_store_open_with_their_own_values(tmp_path):
    original, copy = tmp_path / "original", tmp_path / "copy"
    with kvstore.open(original, timeout=60) as db:
        db.put("key", "old")
    (original / "PID").write_text("1")  # as after a kill
    shutil.copytree(original, copy, copy_function=os.link)
    before = contents(copy)
    with kvstore.open(original, timeout=60) as db:
        db.put("key", "new")
        assert contents(copy) == before
        assert (original / "db/LOCK").stat().st_nlink == 1
        with kvstore.open(copy, timeout=60) as snapshot:
            assert snapshot.get("key") == "old"
    with kvstore.open(original, timeout=60) as db:
        assert db.get("key") == "new"


def test_recovery_from_a_power_cut_does_not_truncate_the_log_of_a_copy(tmp_path):
    with closing(RocksEngine(tmp_path / "running")) as engine:
        batch = engine.batch()
        batch.put(Table.RECORDS, b"key", b"value")
        engine.write(batch)
        crashed = copy_open_store(tmp_path / "running", tmp_path / "crashed")
    with max(crashed.glob("*.log")).open("ab") as log:
        log.write(bytes(4_096))
    copy = shutil.copytree(crashed, tmp_path / "copy", copy_function=os.link)
    before = contents(copy)
    with closing(RocksEngine(crashed)) as engine:
        assert engine.get(Table.RECORDS, b"key") == b"value"
    assert contents(copy) == before
