"""Ordered scans of prefixes without a tag, in a store of this process, with both clients."""

import random

import pytest

import kvstore
from kvstore.client.core import ClientCore
from kvstore.client.outcomes import text_keys
from kvstore.client.scanning.cursors import ScanPlace, encode_cursor
from kvstore.cluster.limits import KEY_BYTES_MAX, MERGED_SLOTS_MAX
from kvstore.errors import BadRequest
from kvstore.storage.rocksdb_scans import TOMBSTONES_MAX
from tests.client.scanning.test_ranges import paged
from tests.support.waiting import wait_for


def test_an_ordered_scan_equals_a_slice_of_a_sorted_list(store):
    """Some keys are prefixes of others, and some prefixes end with the highest byte."""
    rng = random.Random(7)

    def text(shortest, longest):
        return bytes(rng.choices(b"\1a\xff", k=rng.randint(shortest, longest)))

    stored = {text(1, 4) for _ in range(60)} | {b"a\0", b"a{t}1", b"a{t}2", b"\xff" * KEY_BYTES_MAX}
    store.put_many(dict.fromkeys(stored, 1))
    for _ in range(20):
        prefix = text(0, 1)
        start, stop = (rng.choice([None, prefix + text(1, 2)]) for _ in range(2))
        reverse = rng.random() < 0.5
        inside = [k for k in stored if k.startswith(prefix) and (start or k) <= k]
        wanted = text_keys(sorted((k for k in inside if not stop or k < stop), reverse=reverse))
        within = {"ordered": True, "start": start, "stop": stop, "reverse": reverse}
        assert [key for key, _ in store.scan(prefix, **within)] == wanted
        assert [key for key, _ in store.scan_entries(prefix, limit=2, **within)] == wanted[:2]
        assert paged(store, prefix, limit=7, values=False, **within) == wanted
        assert store.count(prefix, start=start, stop=stop) == len(wanted)


def test_delete_prefix_deletes_only_between_its_bounds(store):
    store.put_many({f"log:{n}": n for n in range(10)} | {"log": -1, "log;": 10})
    assert store.delete_prefix("log:", start="log:7", stop="log:2") == 0
    assert store.delete_prefix("log:", start="log:2", stop="log:7") == 5
    assert store.delete_prefix("log:", start="log:9") == 1
    assert store.delete_prefix("log:", stop="log:1") == 1
    assert [n for _, n in store.scan(ordered=True)] == [-1, 1, 7, 8, 10]


def test_an_empty_prefix_deletes_all_keys_only_on_request(store):
    store.put_many({"a": 1, "b": 2, "c": 3})
    for prefix, bounds in ("", {}), (b"", {}), ("", {"start": "", "stop": b""}):
        with pytest.raises(BadRequest, match="all=True"):
            store.delete_prefix(prefix, **bounds)
    assert store.delete_prefix("", stop="b") == 1
    assert store.delete_prefix("", all=True) == 2


def test_a_bound_must_begin_with_the_prefix_and_does_not_imply_order(store):
    with pytest.raises(BadRequest, match="ordered=True"):
        store.scan("o:", start="o:1")
    with pytest.raises(BadRequest, match="must begin with 'o:'"):
        store.scan("o:", ordered=True, start="0990")
    for call in (store.count, store.delete_prefix):
        with pytest.raises(BadRequest, match="must begin with 'o:'"):
            call("o:", stop="p")


def test_a_cursor_survives_its_key_and_the_last_page_has_none(store):
    store.put_many(dict.fromkeys("abcd", 1))
    first = store.scan_page(ordered=True, limit=2)
    store.delete("b")
    last = store.scan_page(ordered=True, limit=2, cursor=first.cursor)
    assert (first.keys, first.progress) == (["a", "b"], 0.0)
    assert (last.keys, last.progress, last.cursor) == (["c", "d"], 1.0, None)
    with pytest.raises(BadRequest, match="another prefix or range"):
        store.scan_page(cursor=first.cursor)
    with pytest.raises(BadRequest, match="another prefix or range"):
        store.scan_page(ordered=True, cursor=encode_cursor(ScanPlace(0, b"a"), b""))


def test_ordered_changes_nothing_for_a_prefix_with_a_tag(store):
    store.put_many({"{t}1": 1, "{t}2": 2})
    assert store.scan_page("{t}", ordered=True, limit=1) == store.scan_page("{t}", limit=1)


def test_a_page_needs_no_limit(store):
    store.put("a", 1)
    assert store.scan_page(limit=None).keys == ["a"]
    assert store.scan_page(limit=None, ordered=True).keys == ["a"]


def test_expired_and_deleted_keys_hide_no_other_key(tmp_path):
    with kvstore.open(tmp_path, durability="os", timeout=60) as db:
        kept = ["j:a", "j:{q}", "j:{q}z", "j:~"]
        deleted = [f"j:{{q}}{n}" for n in range(3 * TOMBSTONES_MAX)]
        db.put_many(dict.fromkeys(kept + deleted, 1))
        db.delete_many(deleted)
        db.put_many({f"j:{n}": 0 for n in range(100)}, ttl=0.05)
        db.put("the last to expire", 0, ttl=0.05)
        wait_for(lambda: db.get("the last to expire") is None, "the keys have expired")
        for limit in (1, 100):
            assert paged(db, "j:", ordered=True, limit=limit) == kept
            assert paged(db, "j:", ordered=True, limit=limit, reverse=True) == kept[::-1]
        db.put(deleted[7], 1)
        assert deleted[7] in paged(db, "j:", ordered=True)


@pytest.fixture(scope="module")
def large(tmp_path_factory):
    """A store with 400 values of 100 KB, which is several pages."""
    with kvstore.open(tmp_path_factory.mktemp("large"), durability="os", timeout=60) as db:
        db.put_many({f"{number:03}": bytes(100_000) for number in range(400)})
        yield db


@pytest.fixture
def pages(monkeypatch):
    """All pages that clients receive."""
    received = []
    execute = ClientCore.execute

    def recorded(*arguments, **options):
        outcomes = yield from execute(*arguments, **options)
        received.extend(outcomes)
        return outcomes

    monkeypatch.setattr(ClientCore, "execute", recorded)
    return received


@pytest.mark.long
@pytest.mark.parametrize("merged_slots", [1, MERGED_SLOTS_MAX])
def test_a_page_of_large_values_fetches_few_others(large, pages, monkeypatch, merged_slots):
    monkeypatch.setattr("kvstore.client.scanning.ordered.MERGED_SLOTS_MAX", merged_slots)
    keys = [f"{number:03}" for number in range(400)]
    assert large.scan_page(ordered=True, limit=1_000).keys == keys[:42]  # 4 MiB
    assert sum(len(page.records) for page in pages) < 3 * 42
    assert paged(large, "", ordered=True, reverse=True, limit=1_000) == keys[::-1]
    assert paged(large, "", ordered=True, values=False, limit=1_000) == keys


@pytest.mark.long
@pytest.mark.parametrize("page_bytes", [300_000, 2_000_000])
def test_listings_without_values_read_few_values_twice(large, pages, monkeypatch, page_bytes):
    """Most slots hold more than the smaller page size, and less than the larger one."""
    monkeypatch.setattr("kvstore.client.scanning.walk.SCAN_PAGE_BYTES_MAX", page_bytes)
    monkeypatch.setattr("kvstore.client.scanning.walk.WINDOW_BYTES", page_bytes)
    assert large.count() == len(paged(large, "", values=False, limit=50)) == 400
    assert sum(len(page.keys) for page in pages) < 3 * 400


@pytest.mark.long
def test_an_unordered_scan_reads_few_keys_twice(tmp_path, pages):
    count = 40_000
    with kvstore.open(tmp_path, durability="os", timeout=60) as db:
        db.put_many({f"k{number}": 1 for number in range(count)})
        scans = {
            "count": db.count,
            "scan": lambda: len([*db.scan()]),
            "pages": lambda: len(paged(db, "", limit=1_000)),
        }
        for name, scan in scans.items():
            pages.clear()
            assert scan() == count
            assert sum(len(page.keys) for page in pages) <= 1.3 * count, name
