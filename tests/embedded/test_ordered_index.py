"""The ordered index of an embedded store: its setting, its files, and its use of the disk."""

import os
import pickle
import shutil
import sys
import time

import pytest

import kvstore
from kvstore.embedded import store as embedded
from kvstore.node import indexer
from kvstore.storage import compaction
from kvstore.storage.rocksdb import RocksEngine
from tests.support.cluster_processes import command_here
from tests.support.disks import flip_in_table_of, small_disk
from tests.support.indexed_stores import (
    PAGE,
    Truth,
    in_index_files,
    indexed_keys,
    node_of,
    rows_and_records,
    wait_until_ready,
)
from tests.support.owners import end_owner, kill_owner, wait_until_free
from tests.support.waiting import WAIT_S, wait_for

needs_owner = pytest.mark.skipif(sys.platform == "win32", reason="it has no owner processes")
MIB = 1 << 20


def opened(path, **settings):
    return kvstore.open(path, timeout=WAIT_S, durability="os", **settings)


def make_indexed(path, keys):
    truth = Truth()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(indexer, "PAGES_TO_START", 0)
        with opened(path) as db:
            truth.change(db, keys)
            wait_until_ready(db)
    RocksEngine(path / "db").close()  # moves the log into table files
    return truth


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    path = tmp_path_factory.mktemp("indexed") / "store"
    return path, make_indexed(path, 2_000)


@pytest.fixture
def path(template, tmp_path):
    yield shutil.copytree(template[0], tmp_path / "store")
    if sys.platform != "win32":
        end_owner(tmp_path / "store")


@pytest.fixture
def truth(template):
    return pickle.loads(pickle.dumps(template[1]))


def status_of(path):
    return command_here("status", url=f"kv+file://{path}?durability=os").stdout


@pytest.mark.parametrize("value", [None, 0, "false"])
def test_the_setting_is_a_boolean(tmp_path, value):
    with pytest.raises(kvstore.BadRequest, match="ordered_index must be True or False"):
        kvstore.open(tmp_path / "store", ordered_index=value)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("setting", "state"), [(True, "ready"), (False, "disabled")])
async def test_short_pages_start_the_index_unless_it_is_off(monkeypatch, setting, state):
    monkeypatch.setattr(indexer, "PAGES_TO_START", 2)
    async with kvstore.open_async(":memory:", timeout=WAIT_S, ordered_index=setting) as db:
        await db.put("key", 1)
        for _ in range(2):
            await db.scan_page(ordered=True, limit=PAGE)
        node = db._driver.transport._store.node
        wait_for(lambda: node.indexer.status().state == state, f"the index is {state}")
        assert (await db.scan_page(ordered=True, limit=PAGE)).keys == ["key"]


@pytest.mark.long
@pytest.mark.parametrize(
    "kind",
    ["plain", pytest.param("shared", marks=needs_owner), pytest.param("forked", marks=needs_owner)],
)
def test_a_short_program_without_the_index_frees_its_space(path, truth, kind, monkeypatch):
    if kind == "forked":
        monkeypatch.setattr(embedded, "_engine_processes", {-1})
    assert in_index_files(path, truth)
    opened(path, shared=kind == "shared", ordered_index=False).close()
    if kind == "shared":
        wait_until_free(path)
    assert in_index_files(path, truth) == set()
    with opened(path) as db:
        truth.change(db)
        truth.check(db)
    assert rows_and_records(path)[0] == set()


@needs_owner
@pytest.mark.long
def test_the_setting_stays_when_a_pickled_client_starts_the_next_owner(path):
    with opened(path, shared=True, ordered_index=False) as db:
        assert "ordered index: disabled" in status_of(path)
        kill_owner(path)
        with pickle.loads(pickle.dumps(db)) as copy:
            copy.put("key", 1)
            assert "ordered index: disabled" in status_of(path)


@pytest.mark.long
def test_a_compaction_removes_deleted_keys_from_the_files_of_the_index(path, truth):
    with opened(path) as db:
        deleted = truth.change(db)
    assert in_index_files(path, deleted)
    assert command_here("compact", "--data-dir", str(path)).returncode == 0
    assert in_index_files(path, deleted) == set()
    with opened(path) as db:
        assert node_of(db).indexer.status().state == "ready"
        truth.check(db)


@pytest.mark.long
def test_a_bad_block_in_the_index_changes_no_page_and_loses_no_key(path, truth, monkeypatch):
    flip_in_table_of(path / "db", "expiry")
    with opened(path) as db:
        node = node_of(db)
        store = db._driver.transport.store
        try:
            truth.check(db)
            assert "bad block" in wait_for(node.indexer.problems, "the damage is reported")[0]
        except kvstore.Unavailable:  # deleting the index has started a compaction
            assert store.failure
    monkeypatch.setattr(indexer, "PAGES_TO_START", 0)
    for _ in range(2):  # a compaction may still meet the block, and then a rebuild follows
        command_here("compact", "--data-dir", str(path))
        opened(path).close()
    with opened(path) as db:
        wait_until_ready(db)
        truth.change(db)
        truth.check(db)
    assert indexed_keys(path) >= truth.keys()
    assert command_here("compact", "--data-dir", str(path)).returncode == 0


@pytest.mark.long
def test_the_build_waits_at_a_bad_block_in_the_records(path, truth, monkeypatch):
    opened(path, ordered_index=False).close()
    flip_in_table_of(path / "db", "default")
    monkeypatch.setattr(indexer, "PAGES_TO_START", 0)
    with opened(path) as db:
        wait_for(lambda: node_of(db).indexer.status().state == "waiting", "the build waits")
        with pytest.raises(kvstore.KVError):
            truth.check(db)


def leave_free(folder, size_bytes):
    room = os.statvfs(folder)
    with (folder / "ballast").open("wb") as ballast:
        os.posix_fallocate(ballast.fileno(), 0, room.f_bavail * room.f_frsize - size_bytes)


@pytest.mark.long
def test_the_build_waits_for_space_and_a_full_disk_can_delete_the_index(tmp_path, monkeypatch):
    disk = tmp_path / "disk"
    path = disk / "store"
    reserve = {"disk_reserve_bytes": 16 * MIB}
    truth = Truth()
    monkeypatch.setattr(indexer, "PAGES_TO_START", 0)
    with small_disk(disk, 128 * MIB) as is_small:
        if not is_small:
            pytest.skip("a small disk needs root")
        leave_free(disk, 28 * MIB)
        with opened(path, **reserve) as db:
            truth.change(db, 2_000)
            assert node_of(db).indexer.status().state == "waiting"
            truth.check(db)
            (disk / "ballast").unlink()
            wait_until_ready(db)
            truth.check(db)
        assert in_index_files(path, truth)
        leave_free(disk, 4 * MIB)
        with opened(path, ordered_index=False, **reserve) as db:
            truth.check(db)
        assert in_index_files(path, truth) == set()


@pytest.mark.long
def test_closing_waits_for_a_large_index_to_be_freed(path, truth, monkeypatch):
    compact = compaction.Compactor._compact

    def slowly(*arguments, **options):
        time.sleep(0.5)
        compact(*arguments, **options)

    monkeypatch.setattr(compaction, "CLOSE_S", 0)
    monkeypatch.setattr(compaction.Compactor, "_compact", slowly)
    opened(path, ordered_index=False).close()
    assert in_index_files(path, truth) == set()
