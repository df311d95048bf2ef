"""Counts are exact wherever a page ends, although the node fetches only the last key of a page."""

import time
from unittest.mock import Mock

import pytest

import kvstore
from kvstore import recipes
from kvstore.client.scanning import walk
from kvstore.cluster.replication import scan
from kvstore.storage import rocksdb_scans
from tests.support.waiting import WAIT_S

NUMBERS = range(60)


@pytest.fixture
def db(tmp_path):
    with kvstore.open(tmp_path, slot_count=2, durability="os", timeout=WAIT_S) as db:
        yield db


def test_counts_fetch_no_keys(db, monkeypatch) -> None:
    queue = recipes.queue(db, "q")
    db.transact(lambda tx: [queue.put(number, tx=tx) for number in NUMBERS])
    read = Mock(wraps=rocksdb_scans._read_live)
    monkeypatch.setattr(rocksdb_scans, "_read_live", read)
    assert queue.waiting() == db.count("queue:") - 1 == len(NUMBERS)
    assert not [call for call in read.call_args_list if b"queue:" in call.args[1]]


@pytest.mark.parametrize("prefix", ["{tag}", "all slots"])
@pytest.mark.parametrize(
    ("module", "limit", "value"),
    [
        (scan, "PAGE_KEYS_MAX", 5),
        (walk, "SCAN_PAGE_KEYS_MAX", 7),
        (walk, "SCAN_PAGE_BYTES_MAX", 200),
    ],
)
def test_a_count_passes_deleted_and_expired_keys(db, monkeypatch, prefix, module, limit, value):
    monkeypatch.setattr(module, limit, value)
    monkeypatch.setattr(rocksdb_scans, "TOMBSTONES_MAX", 3)
    keys = [f"{prefix}{number:02}" for number in NUMBERS]
    db.put_many(dict.fromkeys(keys, 1))
    assert db.count(prefix) == 60
    assert db.count(prefix, start=keys[3], stop=keys[38]) == 35
    db.delete_many(keys[12:32])
    assert db.count(prefix) == 40
    db.put_many(dict.fromkeys(keys[40::2], 1), ttl=3_600)
    assert db.count(prefix) == 40
    now_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: now_ns() + 7_200 * 10**9)
    assert db.count(prefix) == 30
