"""Batches of rows: their sizes, their order, and the result of each row."""

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime, timedelta
from typing import cast

import pytest

from kvstore.cli.files.bulk import (
    BATCH_KEYS_FIRST,
    BATCH_KEYS_MAX,
    BATCH_KEYS_MIN,
    BATCH_S_MAX,
    BATCH_S_MIN,
    DistinctKeys,
    Pace,
    ahead,
    store_rows,
)
from kvstore.cli.files.rows import Row, Shape, make_row
from kvstore.client import Client
from kvstore.client.lowlevel import cluster_time
from kvstore.cluster.operations import Put
from kvstore.errors import BadRequest


class Stopwatch:
    def __init__(self) -> None:
        self.time = 0.0

    def __call__(self) -> float:
        return self.time


def sizes(rows: int, seconds_a_row: float) -> list[int]:
    watch = Stopwatch()
    found = []
    for batch in Pace(watch).batches(range(rows)):
        found.append(len(batch))
        watch.time += len(batch) * seconds_a_row
    assert sum(found) == rows
    return found


def test_batches_grow_while_they_are_quick() -> None:
    found = sizes(1_000_000, 1e-9)
    assert found[:3] == [BATCH_KEYS_FIRST, 2 * BATCH_KEYS_FIRST, 4 * BATCH_KEYS_FIRST]
    assert max(found) == BATCH_KEYS_MAX


def test_batches_settle_at_about_a_second() -> None:
    settled = sizes(300_000, 20e-6)[-2]
    assert BATCH_S_MIN <= settled * 20e-6 <= BATCH_S_MAX


def test_batches_of_large_rows_are_small() -> None:
    found = sizes(1_000, 1.0)
    assert found[-2] == BATCH_KEYS_MIN
    assert found[1] == BATCH_KEYS_FIRST // 2


def test_batches_keep_the_order_of_the_rows() -> None:
    assert [row for batch in Pace().batches(range(1_000)) for row in batch] == list(range(1_000))
    assert list(Pace().batches([])) == []


def test_the_next_item_is_prepared_while_one_is_used() -> None:
    made: list[int] = []

    def items() -> Iterator[int]:
        for number in range(3):
            made.append(number)
            yield number

    assert list(ahead(items())) == [0, 1, 2]
    assert list(ahead(iter([]))) == []
    made.clear()
    walk = ahead(items())
    assert next(walk) == 0
    walk.close()
    assert made == [0, 1], "one, and no more"


def test_an_error_of_a_prepared_item_is_raised_in_its_turn() -> None:
    def items() -> Iterator[int]:
        yield 1
        raise BadRequest("no row")

    walk = ahead(items())
    assert next(walk) == 1
    with pytest.raises(BadRequest, match="no row"):
        next(walk)


def row(number: int, key: str, **fields: object) -> Row:
    made = make_row(number, {"key": key, "value": number, **fields}, Shape())
    assert isinstance(made, Row)
    return made


THEN = datetime(2020, 1, 1, tzinfo=UTC)
"""By the clock of this machine, all rows have expired."""


class Calls:
    """A client that only records the puts of each call. Its cluster's time is `THEN`."""

    def __init__(self) -> None:
        self.puts: list[dict[bytes, Put]] = []

    def put_many(self, items: Mapping[bytes, Put]) -> None:
        self.puts.append(dict(items))

    def _run(self, flow: object, timeout: None) -> int:
        assert flow is cluster_time
        return 1_000 * int(THEN.timestamp())


def test_rows_that_expire_at_different_times_are_stored_together() -> None:
    """With one call for each time, an import of sessions would take two hundred times as long."""
    calls = Calls()
    past = THEN - timedelta(minutes=1)
    rows = [row(n, f"k{n}", expires_at=past + timedelta(hours=n)) for n in range(100)]
    assert store_rows(cast("Client", calls), rows) == ([], 1, 0)
    assert [len(puts) for puts in calls.puts] == [99], "the first row has expired"


def test_the_last_row_of_a_key_counts() -> None:
    calls = Calls()
    past = THEN - timedelta(hours=1)
    rows = [row(1, "a"), row(2, "b"), row(3, "a"), row(4, "b", expires_at=past)]
    assert store_rows(cast("Client", calls), rows) == ([], 1, 0)
    assert calls.puts == [{b"a": rows[2].put}]


def test_different_keys_are_counted() -> None:
    keys = DistinctKeys()
    keys.add(b"k%d" % (number % 700) for number in range(1_000))
    keys.add([b"k1", "ä".encode()])
    assert len(keys) == 701
