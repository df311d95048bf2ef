"""An embedded store is rebuilt after a bad block if, and only if, that loses no data."""

import shutil
import sys
from contextlib import suppress
from random import Random

import pytest

import kvstore
from kvstore.storage import rebuild
from kvstore.storage.rocksdb import RocksEngine
from tests.support.cluster_processes import command_here
from tests.support.disks import flip_in_table_of, table_files
from tests.support.owners import end_owner
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long

VALUES = {f"key:{n}": Random(n).randbytes(100) for n in range(2_000)}
LARGE = bytes(2**20 + 9_000)


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    path = tmp_path_factory.mktemp("bad-blocks") / "store"
    with kvstore.open(path, timeout=WAIT_S, slot_count=4) as db:
        db.put_many(VALUES, ttl=86_400)
        db.put("large", LARGE)
    RocksEngine(path / "db").close()  # moves the log into table files
    return path


@pytest.fixture
def path(template, tmp_path):
    yield shutil.copytree(template, tmp_path / "store")
    if sys.platform != "win32":
        end_owner(tmp_path / "store")


def error_after_compaction(db) -> str:
    """Start a compaction, and return the error of the first write that fails."""
    store = db._driver.transport.store
    store.thread.call_soon(store.node.engine.compact)
    errors = []

    def has_failed():
        try:
            db.put("other", 1)
        except kvstore.KVError as error:
            errors.append(str(error))
        return errors

    wait_for(has_failed, "the compaction meets the bad block")
    return errors[0]


def assert_complete(db):
    assert db.get_many(list(VALUES)) == VALUES
    assert db.get("large") == LARGE
    db.put("new", 1)


def extra_names(path):
    return {each.name for each in path.iterdir()} - {"IDENTITY", "LOCK", "PID", "db"}


def test_a_bad_block_in_an_index_costs_one_reopening(path, caplog):
    flip_in_table_of(path / "db", "expiry")
    with kvstore.open(path, timeout=WAIT_S) as db:
        assert "That rebuilds the store" in error_after_compaction(db)
    with kvstore.open(path, timeout=WAIT_S) as db:
        assert_complete(db)
    assert "the store was rebuilt" in caplog.text
    assert extra_names(path) == set()
    assert command_here("compact", "--data-dir", str(path)).returncode == 0


@pytest.mark.skipif(sys.platform == "win32", reason="it has no owner processes")
def test_the_next_owner_of_a_shared_store_rebuilds_it(path):
    flip_in_table_of(path / "db", "expiry")
    with kvstore.open(path, timeout=WAIT_S, shared=True) as db:
        assert "damaged" in command_here("compact", "--data-dir", str(path)).stderr
        with suppress(kvstore.OutcomeUnknown, kvstore.Unavailable):  # as if the store was replaced
            db.put("other", 1)
        assert_complete(db)
    assert "the store was rebuilt" in (path / "OWNER.log").read_text()


def test_a_store_that_does_not_open_is_rebuilt_at_once(path):
    flip_in_table_of(path / "db", "expiry", at=-1)
    with kvstore.open(path, timeout=WAIT_S) as db:
        assert_complete(db)
    assert extra_names(path) == set()


def test_a_compaction_of_a_closed_store_requests_the_rebuild(path):
    flip_in_table_of(path / "db", "expiry")
    assert "Open an embedded store once" in command_here("compact", "--data-dir", str(path)).stderr
    kvstore.open(path).close()
    assert command_here("compact", "--data-dir", str(path)).returncode == 0


def test_a_rebuild_without_room_is_tried_again(path, caplog, monkeypatch):
    flip_in_table_of(path / "db", "expiry", at=-1)
    with monkeypatch.context() as patch:
        patch.setattr(rebuild, "disk_usage", lambda path: (1 << 30, 1_000))
        with pytest.raises(kvstore.SetupError, match="is damaged"):
            kvstore.open(path)
    assert "Make room" in caplog.text
    with kvstore.open(path, timeout=WAIT_S) as db:
        assert_complete(db)


def test_a_bad_block_in_the_records_is_tried_once_and_changes_nothing(path, caplog):
    damaged = flip_in_table_of(path / "db", "default")
    content = damaged.read_bytes()
    with kvstore.open(path, timeout=WAIT_S) as db:
        error_after_compaction(db)
    for _ in range(2):
        with kvstore.open(path, timeout=WAIT_S) as db:
            assert "rebuilds" not in error_after_compaction(db)
    assert caplog.text.count("only copy") == 1
    assert damaged.read_bytes() == content
    assert extra_names(path) == {"NOT-REBUILT"}


def test_a_store_with_unreadable_records_is_refused_with_the_advice_to_save_them(path):
    flip_in_table_of(path / "db", "default", at=-1)
    before = {table: table.read_bytes() for table in table_files(path / "db", "default")}
    for _ in range(2):
        with pytest.raises(kvstore.SetupError, match=r"is damaged.*kvstore dump"):
            kvstore.open(path)
    assert all(table.read_bytes() == content for table, content in before.items())
