"""The migrations of docs/operate/maintain.md, beside writers and after an interruption."""

from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

import kvstore
from tests.support.maintenance_guide import functions
from tests.support.waiting import WAIT_S

BUSY = "user:u57"


@pytest.fixture
def db():
    with kvstore.open(":memory:", timeout=WAIT_S) as store:
        yield store


@pytest.fixture
def guide(db):
    return functions(db)


def store_users(db, number, **fields):
    users = {f"user:u{n}": {"city": "Paris", "visits": 0, **fields} for n in range(number)}
    db.put_many(users, ttl=3_600)


def test_an_interrupted_migration_continues_and_a_finished_one_changes_nothing(db, guide):
    store_users(db, 520)
    expiry = db.get_entry(BUSY).expires_at
    seen = set()

    def interrupted(tx, key, user):
        seen.add(key)
        if len(seen) == 510:
            raise KeyboardInterrupt
        guide["add_plan"](tx, key, user)

    with pytest.raises(KeyboardInterrupt):
        guide["migrate"]("user:", interrupted)
    assert 0 < sum("plan" in user for _, user in db.scan()) < 520
    guide["migrate"]("user:", guide["add_plan"])
    migrated = dict(db.scan_entries())
    assert [entry.value["plan"] for entry in migrated.values()] == ["free"] * 520
    assert migrated[BUSY].expires_at == expiry
    guide["migrate"]("user:", guide["add_plan"])
    assert dict(db.scan_entries()) == migrated


@pytest.mark.long
def test_a_batch_that_starves_is_split_until_the_busy_key_is_alone(db, guide, monkeypatch):
    store_users(db, 100)
    change_all, transact = guide["change_all"], db.transact
    writes = count()

    def visit():
        db.update(BUSY, lambda user: user | {"visits": user["visits"] + 1})
        next(writes)

    def beside_a_writer(batch, change, tx):
        change_all(batch, change, tx)
        if BUSY in batch and len(batch) > 1:
            application.submit(visit).result()

    def transact_briefly(function, timeout):
        return transact(function, timeout=0.1 if timeout == 1 else timeout)

    guide["change_all"] = beside_a_writer
    monkeypatch.setattr(db, "transact", transact_briefly)
    with ThreadPoolExecutor(1) as application:
        guide["migrate"]("user:", guide["add_plan"])
    assert all("plan" in user for _, user in db.scan())
    assert db.get(BUSY)["visits"] == next(writes) > 0


def test_a_batch_that_is_too_large_is_split(db, guide):
    store_users(db, 20, notes="x" * 100_000)
    guide["migrate"]("user:", guide["add_plan"])
    assert all("plan" in user for _, user in db.scan())


def test_the_error_of_a_single_record_ends_the_migration(db, guide):
    store_users(db, 20)
    with pytest.raises(kvstore.WrongType, match="user:u"):
        guide["migrate"]("user:", lambda tx, key, _: tx.get(key, type=int))
