"""Locks, rate limits, caches and queues."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Final

from kvstore import Client, Transaction, recipes
from tests.bench.features.clients import Resp
from tests.bench.features.peers import Diskcache
from tests.bench.features.stores import DISKCACHE, OURS, RESP
from tests.bench.features.subject import Subject
from tests.bench.features.trial import Trial

RECIPES: Final = Subject("recipes")

LIMIT: Final = 10**9
DAY_S: Final = 86_400
JOBS_IN_A_TRANSACTION: Final = 1_000


def _hold(t: Trial, lock: AbstractContextManager[Any], is_held: Callable[[], object]) -> None:
    def hold() -> None:
        with lock:
            pass

    t.time(hold)
    with lock:
        t.expect(bool(is_held()), True)
    t.expect(bool(is_held()), False)


@RECIPES.row("lock and unlock", 0, *OURS)
def lock(db: Client, t: Trial) -> None:
    _hold(t, recipes.lock(db, t.name), lambda: db.get(f"lock:{t.name}"))


@RECIPES.also(DISKCACHE)
def lock_of_diskcache(db: Diskcache, t: Trial) -> None:
    _hold(t, lock := db.library.Lock(db.cache, t.name, expire=10), lock.locked)


@RECIPES.also(*RESP)
def lock_of_redis(db: Resp, t: Trial) -> None:
    _hold(t, lock := db.redis.lock(t.name, timeout=10), lock.locked)


@RECIPES.row("win an election and resign", 0, *OURS)
def election(db: Client, t: Trial) -> None:
    _hold(t, election := recipes.election(db, t.name, "candidate"), election.leader)


@RECIPES.row("semaphore with {} places", 10, *OURS)
def semaphore(db: Client, t: Trial) -> None:
    _hold(t, recipes.semaphore(db, t.name, t.size), lambda: db.count(f"semaphore:{t.name}"))


@RECIPES.also(DISKCACHE)
def semaphore_of_diskcache(db: Diskcache, t: Trial) -> None:
    semaphore = db.library.BoundedSemaphore(db.cache, t.name, t.size)
    _hold(t, semaphore, lambda: db.get(t.name) < t.size)


@RECIPES.row("rate limit", 0, *OURS)
def rate_limit(db: Client, t: Trial) -> None:
    answer = t.time(recipes.rate_limit(db, t.name, LIMIT, 365 * DAY_S).ask)
    t.expect(answer.left, LIMIT - t.calls)


@RECIPES.also(DISKCACHE)
def throttle(db: Diskcache, t: Trial) -> None:
    limited = db.library.throttle(db.cache, LIMIT, 365 * DAY_S, name=t.name)(lambda: "allowed")
    t.expect(t.time(limited), "allowed")


@RECIPES.also(*RESP)
def counter_that_expires(db: Resp, t: Trial) -> None:
    used, _ = t.time(lambda: db.redis.pipeline().incr(t.name).expire(t.name, DAY_S).execute())
    t.expect(used, t.calls)


def _cached(db: Client | Diskcache | Resp, t: Trial, value: str, runs: list[int]) -> Any:
    """Return a cached function that returns the value, and notes each of its runs."""

    def compute(number: int) -> str:
        runs.append(number)
        return value

    def get_or_set(number: int) -> Any:
        if (found := db.get(f"{t.name}/{number}")) is None:
            db.put(f"{t.name}/{number}", found := compute(number), ttl=DAY_S)
        return found

    if isinstance(db, Client):
        return recipes.cached(db, ttl=DAY_S, name=t.name)(compute)
    if isinstance(db, Diskcache):
        return db.cache.memoize(t.name, expire=DAY_S)(compute)
    return get_or_set


@RECIPES.row("cache hit of {} bytes", 100, *OURS, DISKCACHE, *RESP)
def cache_hit(db: Client | Diskcache | Resp, t: Trial) -> None:
    runs: list[int] = []
    function = _cached(db, t, value := t.text(), runs)
    function(1)
    t.expect((t.time(lambda: function(1)), runs), (value, [1]))


@RECIPES.row("cache miss of {} bytes", 100, *OURS, DISKCACHE, *RESP)
def cache_miss(db: Client | Diskcache | Resp, t: Trial) -> None:
    runs: list[int] = []
    function = _cached(db, t, value := t.text(), runs)
    t.time(lambda: function(t.calls))
    t.expect((function(0), len(runs)), (value, t.calls))


def _put_jobs(db: Client, jobs: recipes.Queue[Any], count: int, delay: float = 0) -> None:
    def put(first: int, tx: Transaction) -> None:
        for number in range(first, min(count, first + JOBS_IN_A_TRANSACTION)):
            jobs.put(number, delay=delay, tx=tx)

    for first in range(0, count, JOBS_IN_A_TRANSACTION):
        db.transact(partial(put, first))


def _push(db: Diskcache, t: Trial) -> None:
    with db.cache.transact():
        for number in range(t.size):
            db.cache.push(number, prefix=t.name)


def _one_job(db: Client, t: Trial, delay: float) -> None:
    def work() -> None:
        jobs.put("job")
        with jobs.take():
            pass

    jobs: recipes.Queue[Any] = recipes.queue(db, t.name)
    _put_jobs(db, jobs, t.size, delay)
    t.time(work)
    t.expect(jobs.waiting(), t.size)


@RECIPES.row("put, take and finish a job beside {}", 100, *OURS)
def job(db: Client, t: Trial) -> None:
    _one_job(db, t, delay=0)


@RECIPES.also(DISKCACHE)
def job_of_diskcache(db: Diskcache, t: Trial) -> None:
    def work() -> Any:
        db.cache.push("job", prefix=t.name)
        with db.cache.transact():  # so that the job of a worker that dies is not lost
            key, value = db.cache.pull(prefix=t.name)
            db.cache.set(f"running {key}", value)
        return db.cache.delete(f"running {key}")

    _push(db, t)
    t.expect(t.time(work), True)


@RECIPES.also(*RESP)
def job_of_redis(db: Resp, t: Trial) -> None:
    def work() -> Any:
        db.redis.rpush(t.name, "job")
        return db.redis.lrem(f"{t.name}/running", 1, db.redis.lmove(t.name, f"{t.name}/running"))

    db.redis.rpush(t.name, *range(t.size))
    t.expect((t.time(work), db.redis.llen(t.name)), (1, t.size))


@RECIPES.row("put, take and finish a job beside {} delayed ones", 100, *OURS)
def job_beside_delayed(db: Client, t: Trial) -> None:
    _one_job(db, t, delay=DAY_S)


@RECIPES.row("queue {} jobs atomically", 10, *OURS)
def many_jobs(db: Client, t: Trial) -> None:
    jobs: recipes.Queue[Any] = recipes.queue(db, t.name)
    t.time(lambda: _put_jobs(db, jobs, t.size))
    t.expect(jobs.waiting(), t.size * t.calls)


@RECIPES.also(DISKCACHE)
def many_jobs_of_diskcache(db: Diskcache, t: Trial) -> None:
    t.time(lambda: _push(db, t))
    t.expect(db.cache.peek(prefix=t.name, side="back")[1], t.size - 1)


@RECIPES.also(*RESP)
def many_jobs_of_redis(db: Resp, t: Trial) -> None:
    t.expect(t.time(lambda: db.redis.rpush(t.name, *range(t.size))), t.size * t.calls)


@RECIPES.row("count {} waiting jobs", 100, *OURS)
def waiting(db: Client, t: Trial) -> None:
    jobs: recipes.Queue[Any] = recipes.queue(db, t.name)
    _put_jobs(db, jobs, t.size)
    t.expect(t.time(jobs.waiting), t.size)


@RECIPES.also(*RESP)
def length_of_a_list(db: Resp, t: Trial) -> None:
    db.redis.rpush(t.name, *range(t.size))
    t.expect(t.time(lambda: db.redis.llen(t.name)), t.size)
