"""The migrations of docs/operate/maintain.md, beside writers and after an interruption."""

import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import count

import pytest

import kvstore
from kvstore import keys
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


def set_plain_email(tx, user_id, email):
    """The code before the conversion, whose index has the addresses in its keys."""
    if tx.get(keys.join("email", email), user_id) != user_id:
        return "taken"
    if old := tx.get(keys.join("account", user_id)):
        tx.delete(keys.join("email", old["email"]))
    tx.put(keys.join("account", user_id), {"email": email})
    tx.put(keys.join("email", email), user_id)
    return "set"


@pytest.fixture
def versions(db):
    """The application's `set_email` before the conversion, and after steps 1, 2 and 4."""
    between = [functions(db, WRITE_HASHES=writes)["set_email"] for writes in (False, True)]
    return [set_plain_email, *between, functions(db, "docs/use/keys.md")["set_email"]]


def test_a_direct_switch_to_hashes_admits_a_duplicate(db, versions):
    for user_id, version in ("u1", versions[0]), ("u2", versions[-1]):
        assert db.transact(partial(version, user_id=user_id, email="a@example.org")) == "set"


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_the_conversion_admits_no_duplicates_and_leaves_no_wrong_entry(db, guide, versions, seed):
    rng = random.Random(seed)

    def check(tx):
        """Each account has exactly one entry, so no two accounts have the same address."""
        stored = dict(tx.scan(""))
        for key in [key for key in stored if key.startswith("account:")]:
            entries = guide["entries"](stored.pop(key)["email"])
            assert [stored.pop(each) for each in entries if each in stored] == keys.split(key)[1:]
        assert not stored

    def traffic(*running):
        calls = [
            partial(
                rng.choice(running),
                user_id=f"u{rng.randrange(20)}",
                email=f"{rng.randrange(30)}@example.org",
            )
            for _ in range(60)
        ]
        return processes.map(db.transact, calls)

    def finish(results):
        assert set(results) == {"set", "taken"}
        db.transact(check)

    def interrupted(tx, key, user_id):
        guide["hash_entry"](tx, key, user_id)
        raise KeyboardInterrupt

    old, first, second, new = versions
    with ThreadPoolExecutor(4) as processes:
        for running in [old], [old, first], [first, second]:
            finish(traffic(*running))
        assert db.count("email:")
        results = traffic(second)
        with suppress(KeyboardInterrupt):
            guide["migrate"]("email:", interrupted)
        guide["migrate"]("email:", guide["hash_entry"])
        finish(results)
        assert not db.count("email:")
        finish(traffic(second, new))
