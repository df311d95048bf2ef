"""The names of the keys that recipes store are a data format: they must never change.

Programs of two releases, and those in other languages, share locks and queues through these keys.
"""

import re
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvstore
from kvstore import recipes
from tests.support.waiting import WAIT_S, wait_for

PERIOD_S = 10**9


@pytest.fixture
def db(tmp_path):
    with kvstore.open(tmp_path, durability="os", timeout=WAIT_S) as client:
        yield client


def stored(db):
    """Return all keys, with the length in place of each long number or random id."""

    def shape(found):
        return f"<{len(found[0])}>"

    return {re.sub(r"\b[0-9a-f]{8,}\b", shape, key) for key, _ in db.scan()}


def keys_of_a_waiter(db, wait, end_wait):
    """Return the keys that are added while another thread calls ``wait``."""
    before = stored(db)
    with ThreadPoolExecutor(1) as threads:
        waiter = threads.submit(wait)
        try:
            wait_for(lambda: any("place:" in key for key in stored(db) - before), "it is in line")
            return stored(db) - before
        finally:
            end_wait()
            waiter.result()


def enter(recipe):
    with recipe:
        pass


def test_a_lock(db):
    lock = recipes.lock(db, "NAME")
    lock.acquire()
    assert stored(db) == {"lock:NAME", "fence:{lock:NAME}"}
    added = keys_of_a_waiter(db, lambda: enter(recipes.lock(db, "NAME")), lock.release)
    assert added == {"waiting:{lock:NAME}:last", "waiting:{lock:NAME}:place:<20>"}


def test_an_election(db):
    with recipes.election(db, "NAME", "me"):
        assert stored(db) == {"election:NAME", "fence:{election:NAME}"}


def test_a_semaphore(db):
    semaphore = recipes.semaphore(db, "NAME", 1)
    semaphore.acquire()
    assert stored(db) == {"semaphore:NAME:0"}
    added = keys_of_a_waiter(db, lambda: enter(recipes.semaphore(db, "NAME", 1)), semaphore.release)
    assert added == {"waiting:{semaphore:NAME}:last", "waiting:{semaphore:NAME}:place:<20>"}


def test_a_queue(db):
    queue, prefix = recipes.queue(db, "NAME", attempts=1), "queue:{NAME}:"

    def kinds():
        assert all(key.startswith(prefix) for key in stored(db))
        return {key.removeprefix(prefix) for key in stored(db)}

    queue.put("a job")
    assert kinds() == {"last", "job:<20>"}
    job = queue.take()
    assert kinds() == {"last", "job:<20>", "taken:<20>", "taken-tries:<20>"}
    job.fail("an error")
    assert kinds() == {"last", "failed:<20>", "error:<20>"}
    queue.put("a delayed job", delay=3_600)
    assert kinds() == {"last", "failed:<20>", "error:<20>", "job:<20>", "taken:<20>"}


def test_an_idle_worker(db):
    queue = recipes.queue(db, "NAME")
    added = keys_of_a_waiter(db, lambda: enter(queue.take()), lambda: queue.put("a job"))
    assert added == {"queue:{NAME}:idle-last", "queue:{NAME}:idle-place:<20>"}


def test_a_rate_limit(db):
    """The key ends with the number of the period since 1970."""
    assert recipes.rate_limit(db, "NAME", 5, PERIOD_S).allow()
    assert stored(db) == {f"rate:{{NAME}}:{int(time.time() // PERIOD_S)}"}


def test_a_cached_result(db):
    recipes.cached(db, ttl=3_600, name="NAME")(abs)(-1)
    assert [key for key, _ in db.scan()] == ["cache:NAME:621dcefb5ebcdc2c108c7edd8c266eab"]
