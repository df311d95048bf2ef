"""`tx.scan` on a real node: its results, its conflicts, its limits, and nested transactions."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from itertools import count, product

import pytest

import kvstore
from kvstore import BadRequest, ValueTooLarge
from kvstore.client.transactions import scans
from kvstore.cluster.limits import KEY_BYTES_MAX


@dataclass
class Seat:
    row: int


@pytest.fixture(scope="module")
def opened(tmp_path_factory):
    with kvstore.open(tmp_path_factory.mktemp("store"), durability="os", timeout=60) as db:
        yield db


@pytest.fixture
def db(opened):
    opened.delete_many([key for key, _ in opened.scan()])
    return opened


@pytest.fixture(params=["s:", "{s}:"])
def p(request):
    return request.param


def runs_of(db, function, write):
    """Return how often a function runs, if `write` comes between its first run and the commit."""
    runs = count()

    def run(tx):
        function(tx)
        tx.put("done", 1)
        if not next(runs):
            with tx.outside():
                write()

    db.transact(run)
    return next(runs)


def test_a_scan_is_sorted_and_includes_the_buffered_writes(db, p):
    def check(tx):
        tx.put(p + "a", 5)
        tx.delete(p + "b")
        tx.incr(p + "d", 2)
        tx.incr(p + "e")
        tx.put(p + "z", 6)
        tx.put("t", 0)
        for start, stop, reverse, limit in product("ac", "~e", (False, True), (None, 1, 2)):
            pairs = [(p + key, value) for key, value in final.items() if start <= key < stop]
            found = tx.scan(p, start=p + start, stop=p + stop, reverse=reverse, limit=limit)
            assert found == sorted(pairs, reverse=reverse)[:limit]

    final = {"a": 5, "c": 1, "d": 3, "e": 1, "f": 1, "z": 6}
    db.put_many({p + key: 1 for key in "bcdf"})
    db.transact(check)
    assert dict(db.scan(p)) == {p + key: value for key, value in final.items()}


@pytest.mark.parametrize(
    ("options", "changes", "others"),
    [
        ({}, "acdz", ""),
        ({"limit": 1}, "ac", "dez"),
        ({"limit": 1, "reverse": True}, "ez", "acd"),
        ({"limit": 3}, "z", ""),
    ],
)
def test_a_write_conflicts_exactly_if_it_could_change_the_result(db, p, options, changes, others):
    for key in changes + others:
        db.delete_prefix(p)
        db.put_many({p + "c": 0, p + "e": 0})
        runs = runs_of(db, lambda tx: tx.scan(p, **options), lambda key=key: db.put(p + key, 1))
        assert runs == 1 + (key in changes), key


def test_an_empty_range_is_a_condition_too(db, p):
    assert runs_of(db, lambda tx: tx.scan(p), lambda: db.delete(p + "a")) == 1
    assert runs_of(db, lambda tx: tx.scan(p), lambda: db.put(p + "a", 1)) == 2
    assert runs_of(db, lambda tx: tx.scan(p), lambda: db.delete(p + "a")) == 2


def test_a_range_can_end_at_the_longest_key(db):
    key = b"\xff" * KEY_BYTES_MAX
    db.put(key, 1)
    assert runs_of(db, lambda tx: tx.scan(b"\xff", limit=1), lambda: db.put(key, 2)) == 2


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(("before", "after"), [(0, 1), (1, 2), (1, 0)])
def test_a_function_never_sees_a_range_and_a_key_from_different_times(db, order, before, after):
    def write(total):
        puts = {f"s:{n}": 0 for n in range(total)} | ({"total": total} if total else {})
        db.batch(puts, deletes={"s:0", "total"} - puts.keys())

    def compare(tx):
        first, second = [lambda: len(tx.scan("s:")), lambda: tx.get("total", 0)][::order]
        seen = first()
        if seen == before:
            with tx.outside():
                write(after)
        return seen, second()

    write(before)
    assert db.transact(compare) == (after, after)


def test_the_built_in_maximum_is_an_error_and_never_narrows_the_range(db, p, monkeypatch):
    monkeypatch.setattr(scans, "SCAN_PAGE_KEYS_MAX", 5)
    db.put_many({f"{p}{n}": n for n in range(5)})
    assert len(db.transact(lambda tx: tx.scan(p, limit=5))) == 5
    for limit in (None, 6):
        with pytest.raises(BadRequest, match="fewer than 5 keys"):
            db.transact(lambda tx, limit=limit: tx.scan(p, limit=limit))


@pytest.mark.parametrize(("size", "fitting"), [(700_000, 5), (1_500_000, 2)])
def test_the_bytes_of_the_result_are_limited(db, size, fitting):
    for n in range(fitting + 1):
        db.put(f"s:{n}", bytes(size))
    found = db.transact(lambda tx: tx.scan("s:", limit=fitting))
    assert [len(value) for _, value in found] == [size] * fitting
    with pytest.raises(ValueTooLarge, match="'s:'"):
        db.transact(lambda tx: tx.scan("s:"))


def test_ranges_are_limited_but_scanned_keys_do_not_count_as_used(db):
    def scan_many(tx):
        for n in [*range(16), 0]:
            tx.put("total", len(tx.scan(f"{{{n}}}")))
        with pytest.raises(BadRequest, match="up to 16 ranges"):
            tx.scan("more")

    db.put_many({f"{{0}}{n}": n for n in range(1_001)})
    db.transact(scan_many)
    assert db.get("total") == 1_001


@pytest.mark.parametrize("reverse", [False, True])
def test_a_growing_range_counts_once(db, reverse):
    def pop_many(tx):
        for _ in range(20):
            [(key, _)] = tx.scan("{s}", limit=1, reverse=reverse)
            tx.delete(key)

    db.put_many({f"{{s}}{n:02}": n for n in range(21)})
    assert runs_of(db, pop_many, lambda: db.put("{s}10a", 0)) == 2
    assert db.count("{s}") == 2


def test_a_range_is_validated_before_a_wider_one_replaces_it(db, p):
    def widen(tx):
        narrow = tx.scan(p + "a")
        if not narrow:
            with tx.outside():
                db.put(p + "a", 1)
        return narrow, tx.scan(p)

    assert db.transact(widen) == ([(p + "a", 1)],) * 2


@pytest.mark.parametrize("options", [{"limit": 0}, {"start": "t"}, {"prefix": 7}])
def test_wrong_arguments_are_refused(db, options):
    with pytest.raises(BadRequest):
        db.transact(lambda tx: tx.scan(**{"prefix": "s:"} | options))


@pytest.mark.parametrize("is_inner", [False, True])
def test_an_outside_insert_into_the_range_conflicts_with_itself(db, is_inner):
    def outer(tx):
        key = f"s:{len(tx.scan('s:'))}"
        with tx.outside():
            db.transact(lambda inner: inner.put(key, 0)) if is_inner else db.put(key, 0)
        tx.put("done", 1)

    with pytest.raises(BadRequest, match=r"scans the range 's:' .* conflicts with itself"):
        db.transact(outer)
    assert db.count() == 2


def test_a_joined_scan_sees_its_parents_writes_and_binds_the_root_even_if_it_raises(db):
    def inner(tx):
        tx.incr("s:a")
        assert tx.scan("s:")[:2] == [("s:a", 2), ("s:b", 1)]
        raise LookupError

    def middle(tx):
        tx.put("s:b", 1)
        with suppress(LookupError):
            db.transact(inner, tx=tx)

    def outer(tx):
        tx.put("s:a", 1)
        db.transact(middle, tx=tx)

    assert runs_of(db, outer, lambda: db.put("s:c", 1)) == 2
    assert db.get("s:a") == 1


async def test_joined_tasks_notice_each_others_inserts(tmp_path):
    async def book(tx):
        taken = await tx.scan("s:", type=Seat)
        await asyncio.sleep(0)
        tx.put(f"s:{next(names)}", Seat(len(taken)))

    async def outer(tx):
        await asyncio.gather(*[db.transact(book, tx=tx) for _ in range(3)])
        return [seat for _, seat in await tx.scan("s:", type=Seat)]

    names = count(10)
    async with kvstore.open_async(tmp_path, durability="os", timeout=60) as db:
        assert await db.transact(outer) == [Seat(0), Seat(1), Seat(2)]


@pytest.mark.parametrize("shared", [False, pytest.param(True, marks=pytest.mark.long)])
def test_threads_never_overbook(tmp_path, shared):
    def book(name):
        db.transact(lambda tx: len(tx.scan("s:")) < 5 and tx.put(f"s:{name}", 0))

    with kvstore.open(tmp_path, shared=shared, timeout=60) as db, ThreadPoolExecutor(8) as pool:
        list(pool.map(book, range(16)))
        assert db.count() == 5
