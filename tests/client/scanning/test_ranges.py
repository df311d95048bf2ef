"""Ordered ranges, `count` and `delete_prefix` in a store of this process, with both clients."""

import asyncio
import random

import pytest

import kvstore
from kvstore.client import LargeValue
from kvstore.client.scanning.walk import PAGE_KEYS
from kvstore.cluster.limits import EXPIRY_PAGE_KEYS_MAX
from kvstore.errors import BadRequest
from tests.support.blocking import Blocking
from tests.support.waiting import wait_for


@pytest.fixture(scope="module", params=["blocking", "asyncio"])
def db(request, tmp_path_factory):
    path, options = tmp_path_factory.mktemp("store"), {"durability": "os", "timeout": 60}
    if request.param == "blocking":
        with kvstore.open(path, **options) as client:
            yield client
        return
    with (
        asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner,
        Blocking(kvstore.open_async(path, **options), runner) as client,
    ):
        yield client


def paged(db, prefix, **options):
    page = db.scan_page(prefix, **options)
    keys = page.keys
    while page.cursor is not None:
        page = db.scan_page(prefix, cursor=page.cursor, **options)
        keys += page.keys
    return keys


@pytest.mark.long
def test_no_key_is_left_out_when_a_page_ends_at_its_size_limit(db):
    keys = [f"{{size}}{number:04}" for number in range(600)]
    # 417 such records are just below the size limit, or just above it with their slot prefixes.
    for value_bytes in (10_012, 10_015, 10_018, 10_021):
        db.put_many(dict.fromkeys(keys, bytes(value_bytes)))
        assert [key for key, _ in db.scan("{size}")] == keys
        assert paged(db, "{size}", limit=1_000) == keys
        assert db.count("{size}") == db.delete_prefix("{size}") == len(keys)


def test_a_range_is_that_of_a_sorted_list(db):
    rng = random.Random(7)

    def key():
        return b"{r}" + bytes(rng.choices(b"\0a\xff", k=rng.randint(0, 3)))

    stored = sorted({key() for _ in range(60)})
    db.put_many(dict.fromkeys(stored, 1) | {b"{q}a": 1, b"{s}a": 1})
    for _ in range(100):
        prefix = key()[:4]
        start, stop = rng.choice([None, key()]), rng.choice([None, key()])
        within = {"start": start, "stop": stop, "reverse": rng.random() < 0.5}
        inside = [k for k in stored if k.startswith(prefix) and (start or k) <= k < (stop or b"~")]
        wanted = [k.decode() if k.isascii() else k for k in inside]
        if within["reverse"]:
            wanted.reverse()
        assert [key for key, _ in db.scan(prefix, **within)] == wanted
        assert [key for key, _ in db.scan_entries(prefix, limit=2, **within)] == wanted[:2]
        assert paged(db, prefix, limit=3, values=False, **within) == wanted


def test_more_keys_than_a_page_are_listed_counted_and_deleted(db):
    keys = [f"{{many}}{number:05}" for number in range(PAGE_KEYS + 2)]
    db.put_many(dict.fromkeys([*keys, "{many", "{man}", "{manz}"], 1))
    assert [key for key, _ in db.scan("{many}", start=keys[1], reverse=True)] == keys[:0:-1]
    assert (db.count("{many}"), db.count("{many")) == (len(keys), len(keys) + 1)
    assert db.delete_prefix("{many") == len(keys) + 1
    assert (db.delete_prefix("{many"), db.count("{man")) == (0, 2)


def test_keys_of_all_slots_are_counted_and_deleted(db):
    db.put_many({f"spread:{number}": 1 for number in range(300)} | {b"spread:\xff": 1, "spread": 1})
    assert db.count("spread:") == db.delete_prefix("spread:") == 301
    assert list(db.scan("spread")) == [("spread", 1)]


def test_expired_keys_are_left_out_however_many_are_in_the_way(db):
    db.put_many({"{ttl}a": 1, "{ttl}b": 2})
    db.put_many({f"{{ttl}}c{n}": 0 for n in range(3 * EXPIRY_PAGE_KEYS_MAX)}, ttl=0.05)
    db.put("the last to expire", 0, ttl=0.05)
    wait_for(lambda: db.get("the last to expire") is None, "the keys have expired")
    assert db.scan_page("{ttl}", reverse=True, limit=1).keys == ["{ttl}b"]
    assert db.count("{ttl}") == 2


def test_pages_that_end_for_their_size_lose_no_key_and_large_values_have_their_size(db):
    keys = [f"{{big}}{number}" for number in range(7)]
    for key in keys:
        db.put(key, bytes(3_000_000 if key == keys[3] else 1_000_000))
    found = dict(db.scan("{big}", reverse=True))
    assert list(found) == paged(db, "{big}", reverse=True) == keys[::-1]
    assert isinstance(found[keys[3]], LargeValue)
    assert db.count("{big}") == db.delete_prefix("{big}") == 7


def test_a_cursor_survives_its_key_and_belongs_to_its_range(db):
    db.put_many({"{c}1": 1, "{c}2": 2, "{c}3": 3})
    cursor = db.scan_page("{c}", reverse=True, limit=1).cursor
    db.delete("{c}3")
    assert db.scan_page("{c}", reverse=True, cursor=cursor).keys == ["{c}2", "{c}1"]
    for other in ({}, {"reverse": True, "start": "{c}2"}, {"stop": "{c}2"}):
        with pytest.raises(BadRequest, match="another prefix or range"):
            db.scan_page("{c}", cursor=cursor, **other)


@pytest.mark.parametrize(
    ("prefix", "within", "message"),
    [
        ("", {"reverse": True}, "whole {tag}"),
        ("{user:7", {"start": "{user:7}:a"}, "whole {tag}"),
        ("{}a", {"stop": "{}b"}, "whole {tag}"),
        ("{7}:event:", {"start": "0010"}, "start is a whole key, so it must begin with '{7}'"),
        ("{7}:event:", {"stop": "{8}:event:"}, "stop is a whole key"),
        ("{7}", {"start": 0}, "start of a scan"),
        ("{7}", {"stop": "{7}" + "x" * 5_000}, "stop of a scan"),
    ],
)
def test_what_is_no_range_is_refused_at_the_call(db, prefix, within, message):
    for call in (db.scan, db.scan_entries, db.scan_page):
        with pytest.raises(BadRequest) as refused:
            call(prefix, **within)
        assert message in str(refused.value)
