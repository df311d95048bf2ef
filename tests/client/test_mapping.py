"""A prefix of the store as a dict, with other writers and with many keys."""

import sqlite3
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from typing import Any

import pytest

from kvstore.client.outcomes import Entry
from kvstore.client.scanning import ScanPage
from kvstore.client.sync import Client, connect
from kvstore.cluster.limits import REQUEST_OPERATIONS_MAX
from kvstore.errors import BadRequest
from tests.support.fake_cluster import FakeCluster


@pytest.fixture
def db() -> Iterator[Client]:
    with FakeCluster(3) as cluster, connect(cluster.url) as client:
        yield client


@pytest.mark.long
def test_a_mapping_behaves_like_a_dict(db: Client) -> None:
    cities = db.mapping("city:")
    cities["a"] = 1
    cities.update({"b": 2}, c=None)
    assert dict(cities) == {"a": 1, "b": 2, "c": None}
    assert len(cities) == 3
    assert "c" in cities
    assert "d" not in cities
    assert cities.get("d", 4) == 4
    assert cities.pop("a") == 1
    with pytest.raises(KeyError):
        del cities["a"]
    with pytest.raises(KeyError):
        cities["a"]
    assert cities.setdefault("e", 5) == 5
    db.put("other", 1)
    cities.clear()
    assert not list(cities)
    assert db.get("other") == 1


def test_update_takes_what_a_dict_takes(db: Client) -> None:
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.row_factory = sqlite3.Row
        row = connection.execute("select 'US' as country, 'CA' as state").fetchone()
    address = db.mapping("address:")
    address.update(row, state="NY")
    address.update([("city", "Troy")])
    assert dict(address.items()) == {"country": "US", "state": "NY", "city": "Troy"}


@pytest.mark.parametrize("key", [1, b"1", None], ids=repr)
def test_a_key_that_is_not_text_is_absent_and_cannot_be_written(db: Client, key: Any) -> None:
    numbers = db.mapping("n:")
    numbers["1"] = 1
    assert (key in numbers, numbers.get(key, 0), numbers.pop(key, 0)) == (False, 0, 0)
    for call in numbers.__getitem__, numbers.__delitem__, numbers.pop:
        with pytest.raises(KeyError, match="keys of a mapping are text"):
            call(key)
    for write in numbers.__setitem__, numbers.setdefault, lambda *p: numbers.update([("2", 2), p]):
        with pytest.raises(BadRequest, match="keys of a mapping are text"):
            write(key, 2)
    assert dict(numbers.items()) == {"1": 1}


def test_the_items_of_a_mapping_are_one_scan(db: Client) -> None:
    """Single reads would take a minute, and a key that was deleted meanwhile would end the loop."""
    numbers = db.mapping("n:")
    expected = {str(n): n for n in range(100)}
    numbers.update(expected)
    pairs = iter(numbers.items())
    first = next(pairs)
    numbers.clear()
    assert dict([first, *pairs]) == expected
    numbers["a"] = 1
    assert list(numbers.values()) == [1]
    assert 1 in numbers.values()
    assert 2 not in numbers.values()


@pytest.mark.long
def test_a_large_mapping_is_cleared_in_several_calls(
    db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: a single call exceeded its timeout and left most of the keys."""
    sizes: list[int] = []
    delete_many = db.delete_many

    def noted(keys: Iterable[str]) -> int:
        sizes.append(delete_many(keys))
        return sizes[-1]

    monkeypatch.setattr(db, "delete_many", noted)
    numbers = db.mapping("n:")
    numbers.update({str(n): n for n in range(REQUEST_OPERATIONS_MAX + 1)})
    numbers.clear()
    assert sizes == [REQUEST_OPERATIONS_MAX, 1]
    assert not numbers


def test_operations_on_one_key_of_a_mapping_do_not_scan_all_keys(
    db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    page_sizes: list[int] = []
    scan_page = db.scan_page

    def noted(*args: Any, **kwargs: Any) -> ScanPage:
        page = scan_page(*args, **kwargs)
        page_sizes.append(len(page.keys))
        return page

    numbers = db.mapping("n:")
    assert not numbers
    numbers.update({str(n): n for n in range(3_000)})
    monkeypatch.setattr(db, "scan_page", noted)
    assert numbers
    numbers.popitem()
    assert sum(page_sizes) <= 100
    page_sizes.clear()
    assert len(numbers) == sum(page_sizes) == 2_999
    assert len(page_sizes) <= 5


def test_a_mapping_loses_no_write_of_another_client(
    db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    jobs = db.mapping("job:")
    get_entry = db.get_entry
    others: list[Callable[[], object]] = []

    def slow_get_entry(key: str) -> Entry | None:
        entry = get_entry(key)
        if others:
            others.pop(0)()
        return entry

    monkeypatch.setattr(db, "get_entry", slow_get_entry)
    others.append(lambda: db.put("job:a", "theirs"))
    assert jobs.setdefault("a", "mine") == "theirs"
    others.append(lambda: db.put("job:a", "newer"))
    assert jobs.pop("a") == "newer"
    jobs["b"] = 1
    others.append(lambda: db.delete("job:b"))
    assert jobs.pop("b", None) is None
    jobs[""] = 2
    assert dict(jobs) == {"": 2}
    assert jobs.popitem() == ("", 2)
    with pytest.raises(KeyError):
        jobs.popitem()


def test_popitem_takes_another_key_if_it_loses_the_race_for_one(db: Client, monkeypatch) -> None:
    work = db.mapping("work:")
    work["a"] = 1
    get_entry = db.get_entry

    def after_another_worker(key):
        if db.delete("work:a"):
            work["b"] = 2
        return get_entry(key)

    monkeypatch.setattr(db, "get_entry", after_another_worker)
    assert work.popitem() == ("b", 2)
    with pytest.raises(KeyError):
        work.popitem()
