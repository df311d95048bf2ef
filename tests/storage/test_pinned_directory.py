"""A store keeps to the directory that it opened, whatever happens to the path."""

import shutil
import subprocess
import sys
from functools import partial

import pytest

import kvstore
from kvstore.storage.engine import Table
from kvstore.storage.rocksdb import RocksEngine
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="open directories cannot be moved")
only_on_linux = pytest.mark.skipif(sys.platform != "linux", reason="it needs /proc")

MOVED = "was moved, replaced or deleted"

SWAP_AND_EXIT = """
import os, pathlib, kvstore
from kvstore.storage import pinned_directory
pinned_directory.DESCRIPTORS = pathlib.Path("no such directory")
db = kvstore.open("old", timeout=60)
db.put("name", "newer")
while len(list(pathlib.Path("old/db").glob("MANIFEST-*"))) > 1:
    pass  # RocksDB deletes the files of the last run in the background
os.rename("old", "moved")
os.rename("new", "old")
"""


@pytest.fixture
def stores(tmp_path):
    for name in ("old", "new"):
        with kvstore.open(tmp_path / name, timeout=WAIT_S) as db:
            db.put("name", name)
    return tmp_path / "old", tmp_path / "new"


def name_in(path):
    with kvstore.open(path, timeout=WAIT_S) as db:
        return db.get("name")


def files_of(path):
    return {file.relative_to(path): file.read_bytes() for file in path.rglob("*") if file.is_file()}


def swap(old, new):
    moved = old.rename(old.with_name("moved"))
    new.rename(old)
    return moved


def test_a_symbolic_link_is_resolved_once(stores, tmp_path):
    old, new = stores
    before = files_of(new)
    link = tmp_path / "current"
    link.symlink_to(old)
    with kvstore.open(link, timeout=WAIT_S) as db:
        link.unlink()
        link.symlink_to(new)
        db.put("name", "newer")
    assert files_of(new) == before
    assert name_in(old) == "newer"


@only_on_linux
def test_a_replaced_store_refuses_writes_and_leaves_the_other_one_alone(stores):
    old, new = stores
    (new / "PID").write_text("1")
    before = files_of(new)
    with kvstore.open(old, timeout=1) as db:
        moved = swap(old, new)
        with pytest.raises(kvstore.KVError):
            db.put("name", "newer")
    assert files_of(old) == before
    assert (name_in(moved), name_in(old)) == ("old", "new")


@pytest.mark.long
@pytest.mark.parametrize(
    "remove", [partial(shutil.rmtree, ignore_errors=True), lambda path: path.rename(f"{path}2")]
)
def test_a_store_that_is_only_read_stops_too(stores, remove):
    def error_of_get():
        try:
            db.get("name", timeout=0.5)
        except kvstore.KVError as error:
            return str(error)
        return ""

    with kvstore.open(stores[0]) as db:
        remove(stores[0])
        wait_for(lambda: MOVED in error_of_get(), "the store stops")
        for call in (db.get, db.delete, db.count):
            with pytest.raises(kvstore.Unavailable, match="open it again") as raised:
                call("name", timeout=WAIT_S)
            assert "try again" not in str(raised.value)


@only_on_linux
def test_background_work_follows_the_moved_directory(stores):
    old, new = stores
    before = files_of(new)
    engine = RocksEngine(old / "db")
    batch = engine.batch()
    batch.put(Table.CONTENT, b"k", bytes(10_000))
    engine.write(batch)
    moved = swap(old, new)
    engine.reclaim()
    engine.close()
    assert files_of(old) == before
    assert any(moved.glob("db/*.blob"))


def test_an_iterator_that_outlives_its_store_does_not_harm_the_next_one(stores):
    old, new = stores
    engine = RocksEngine(old / "db")
    iterator = engine.scans._iterator(Table.RECORDS, b"", None)
    engine.close()
    following = RocksEngine(new / "db")
    del iterator
    following.close()
    assert (name_in(old), name_in(new)) == ("old", "new")


@pytest.mark.long
def test_without_proc_a_replaced_store_is_never_closed(stores, tmp_path):
    subprocess.run([sys.executable, "-c", SWAP_AND_EXIT], cwd=tmp_path, check=True, timeout=WAIT_S)
    assert (name_in(tmp_path / "moved"), name_in(stores[0])) == ("newer", "new")
