"""`tx.incr`, alone and mixed with the other calls of a transaction, on a real node."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import product

import pytest

import kvstore
from kvstore import BadRequest, WrongType

LAYOUTS = [("{t}n", "{t}item"), ("a", "b"), ("b", "a")]
"""A counter and another key: in one slot, and with each of them in the home."""


@pytest.fixture(scope="module")
def opened(tmp_path_factory):
    with kvstore.open(tmp_path_factory.mktemp("counters"), durability="os", timeout=60) as db:
        yield db


@pytest.fixture
def db(opened):
    opened.delete_many([key for key, _ in opened.scan()])
    return opened


@pytest.mark.parametrize(("counter", "item"), LAYOUTS)
async def test_concurrent_increments_run_once_each(tmp_path, counter, item):
    async def add(tx):
        runs.append(tx.incr(counter))
        tx.put(item, 1)

    runs = []
    async with kvstore.open_async(tmp_path, durability="os", timeout=60) as db:
        await asyncio.gather(*[db.transact(add) for _ in range(10)])
        assert await db.get(counter) == 10
    assert runs == [None] * 10


@pytest.mark.parametrize(("counter", "item"), LAYOUTS)
@pytest.mark.parametrize("value", ["1", 1.0, True, None, {1: 2}, 2**63 - 1])
def test_a_wrong_value_fails_the_whole_transaction(db, counter, item, value):
    db.put(counter, value)
    with pytest.raises(WrongType, match=f"tx.incr of '{counter}'.*was not committed"):
        db.transact(lambda tx: (tx.put(item, 1), tx.incr(counter)))
    assert dict(db.scan()) == {counter: value}


def test_a_large_value_is_reported_as_bytes(db):
    db.put("n", bytes(1_100_000))
    with pytest.raises(WrongType, match="of type bytes"):
        db.transact(lambda tx: tx.incr("n"))


def test_a_wrong_value_is_not_reported_to_a_function_with_stale_reads(db):
    def count_while_open(tx):
        if tx.get("{t}open"):
            with tx.outside():
                db.batch({"{t}open": False, "{t}n": "closed"})
            tx.incr("{t}n")

    db.put("{t}open", value=True)
    db.transact(count_while_open)
    assert db.get("{t}n") == "closed"


@pytest.mark.parametrize("by", [1.0, True, "1", 2**63])
def test_a_wrong_amount_is_refused(db, by):
    with pytest.raises(BadRequest, match="by must be"):
        db.transact(lambda tx: tx.incr("n", by))


def test_amounts_may_add_up_to_more_than_64_bits(db):
    db.put("n", -(2**63))
    db.transact(lambda tx: [tx.incr("n", 2**62) for _ in range(3)])
    assert db.get("n") == 2**62


def step(name, model, tx):
    """Make one call, and apply it to the expected value and expiry in `model`."""
    match name:
        case "incr":
            tx.incr("{t}n", -3)
            model["value"] = (model["value"] or 0) - 3
        case "put":
            tx.put("{t}n", 100)
            model.update(value=100, expires=False)
        case "keep":
            tx.put("{t}n", 200, ttl="keep")
            model["value"] = 200
        case "delete":
            tx.delete("{t}n")
            model.update(value=None, expires=False)
        case "get":
            assert tx.get("{t}n") == model["value"]
        case "scan":
            assert dict(tx.scan("{t}")).get("{t}n") == model["value"]


@pytest.mark.long
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("stored", [None, 7])
def test_all_orders_of_calls_on_one_key(db, stored, is_nested):
    def run(names, model, tx):
        step(names[0], model, tx)
        rest = partial(run, names[1:], model)
        if names[1:]:
            db.transact(rest, tx=tx) if is_nested else rest(tx)

    orders = product(["incr", "put", "keep", "delete", "get", "scan"], repeat=3)
    for names in [each for each in orders if "incr" in each]:
        db.put("{t}n", stored, ttl=3_600) if stored else db.delete("{t}n")
        model = {"value": stored, "expires": bool(stored)}
        db.transact(partial(run, names, model))
        entry = db.get_entry("{t}n")
        found = {"value": entry and entry.value, "expires": bool(entry and entry.expires_at)}
        assert found == model, names


def test_a_counter_that_was_read_is_a_condition(db):
    def add(tx):
        tx.incr("n")
        seen.append(tx.get("n"))
        if len(seen) == 1:
            with tx.outside():
                db.incr("n", 10)

    seen = []
    db.transact(add)
    assert (seen, db.get("n")) == ([1, 11], 11)


@pytest.mark.parametrize(("counter", "runs_expected"), [("bookings", 1), ("seat:count", 2)])
def test_a_counter_conflicts_only_inside_a_scanned_range(db, counter, runs_expected):
    def book(tx):
        runs.append(tx.scan("seat:"))
        tx.put("seat:ada", len(runs))
        tx.incr(counter)
        if len(runs) == 1:
            with tx.outside():
                db.incr(counter, 10)

    runs = []
    db.transact(book)
    assert db.get(counter) == 11
    db.put(counter, "text")
    with pytest.raises(WrongType):
        db.transact(book)
    assert db.get("seat:ada") == runs_expected


def test_joined_functions_add_up_unless_they_raise(db):
    def inner(number, tx):
        tx.incr("n", number)
        if number == 100:
            raise KeyError

    def outer(tx):
        with suppress(KeyError):
            db.transact(partial(inner, 100), tx=tx)
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda _: db.transact(partial(inner, 1), tx=tx), range(8)))

    db.transact(outer)
    assert db.get("n") == 8


def test_a_joined_increment_commits_or_fails_with_the_outer_function(db):
    def outer(tx):
        tx.get_many(["n", "other"])
        db.transact(lambda inner: inner.incr("n"), tx=tx)
        tx.incr("n", 10)
        tx.incr("last")

    db.transact(outer)
    db.put("last", "text")
    with pytest.raises(WrongType):
        db.transact(outer)
    assert db.get("n") == 11


@pytest.mark.parametrize(("counter", "item"), LAYOUTS)
def test_a_watch_sees_the_sum_and_the_expiry_stays(db, counter, item):
    db.put(counter, 5, ttl=3_600)
    expires_at = db.get_entry(counter).expires_at
    with db.watch(counter) as watch:
        db.transact(lambda tx: (tx.put(item, 1), tx.incr(counter, 2)))
        assert next(watch).value == 7
    assert db.get_entry(counter).expires_at == expires_at
