"""Listings without values, which read no rows until they meet a record with flags."""

import pytest

import kvstore
from kvstore.storage.rocksdb_scans import TOMBSTONES_MAX
from tests.client.scanning.test_ranges import paged
from tests.support.waiting import wait_for


@pytest.fixture(params=["memory", "rocksdb"])
def db(request, tmp_path):
    with kvstore.open(":memory:" if request.param == "memory" else tmp_path, timeout=60) as opened:
        yield opened


def test_a_listing_continues_after_keys_with_a_time_to_live(db):
    db.put_many({f"{{t}}{letter}": 1 for letter in "abdf"} | {"before {t}": 1, "~ after {t}": 1})
    db.put("{t}e", 1, ttl=3_600)
    for key in ("{t}c", "the last to expire"):
        db.put(key, 1, ttl=0.01)
    wait_for(lambda: db.get("the last to expire") is None, "the keys have expired")
    for limit in (100, 1, 2):
        assert paged(db, "{t}", values=False, limit=limit) == [f"{{t}}{each}" for each in "abdef"]
    assert db.count("{t}", start="{t}b", stop="{t}f") == 3


def test_a_listing_continues_after_many_deleted_keys(db):
    deleted = [f"{{t}}m{number}" for number in range(2 * TOMBSTONES_MAX)]
    db.put_many(dict.fromkeys(["{t}a", *deleted, "{t}z"], 1))
    db.delete_many(deleted)
    assert db.count("{t}") == 2
    assert db.count("{t}m") == 0
    db.put(deleted[7], 1)
    assert db.count("{t}m") == 1


def test_a_listing_continues_after_the_limit_on_bytes(db, monkeypatch):
    monkeypatch.setattr("kvstore.client.scanning.walk.SCAN_PAGE_BYTES_MAX", 1_000)
    db.put_many({f"{{t}}{number}": bytes(600) for number in range(7)})
    assert db.count("{t}") == 7
