"""What a store leaves in its directory, and stores without a directory."""

from __future__ import annotations

import math
import os
import subprocess
import sys
import time
from contextlib import suppress

import pytest

import kvstore
from kvstore.node import garbage_collection
from kvstore.storage.datadir import DataDir
from tests.support.owners import end_owner, wait_until_free
from tests.support.waiting import WAIT_S, wait_for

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
