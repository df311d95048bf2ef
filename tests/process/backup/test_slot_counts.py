"""Restores into a new cluster with another number of slots, which is how that number is changed."""

import random
import time
from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import redis

import kvstore
from kvstore import recipes
from kvstore.common.recipe_keys import fence_key_of
from tests.support.cluster_processes import command_here, running_cluster
from tests.support.points import taking_rounds
from tests.support.redis_processes import gateway
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.long

DAY_S = 86_400
NAMES = ("nightly", "{user:7}", "odd}name", "{}")


@pytest.fixture(scope="module")
def urls(tmp_path_factory):
    with (
        running_cluster(tmp_path_factory.mktemp("one"), 3, ["--slot-count", "1"]) as one,
        running_cluster(tmp_path_factory.mktemp("many"), 3, ["--slot-count", "64"]) as many,
    ):
        yield {1: one.url, 64: many.url}


@pytest.fixture(params=[(1, 64), (64, 1)], ids=["one to many", "many to one"])
def move(request, urls, tmp_path):
    """Two empty clusters, and the commands that copy the old one's keys into the new one."""
    old_url, new_url = (urls[count] for count in request.param)

    def run(url, command, *options):
        done = command_here(command, str(tmp_path), *options, url=url)
        assert done.returncode == 0, done.stderr
        return done

    with (
        kvstore.connect(old_url, timeout=WAIT_S) as old,
        kvstore.connect(new_url, timeout=WAIT_S) as new,
    ):
        old.delete_prefix("", all=True)
        new.delete_prefix("", all=True)
        yield SimpleNamespace(
            old=old,
            new=new,
            old_url=old_url,
            new_url=new_url,
            new_slot_count=request.param[1],
            back_up=lambda: run(old_url, "backup"),
            restore=lambda *options: run(new_url, "restore", *options),
        )


def take_fences(db, clock_ahead_s=0):
    """Acquire and release a lock and an election under each name, and return the fences.

    With correct clocks, fences would grow even if their records were lost.
    """
    clock = SimpleNamespace(time_ns=lambda: time.time_ns() + clock_ahead_s * 10**9)
    fences = []
    with patch("kvstore.recipes.sync.lease.time", clock):
        for name in NAMES:
            for lease in (
                recipes.lock(db, name, ttl=DAY_S),
                recipes.election(db, name, "me", ttl=DAY_S),
            ):
                with lease as held:
                    fences.append(held.fence)
    return fences


def successors(fences):
    return [fence + 1 for fence in fences]


def test_fences_continue(move):
    fences = take_fences(move.old, DAY_S)
    move.back_up()
    move.restore()
    assert take_fences(move.new) == successors(fences)
    assert move.new.count("fence:") == len(fences)


def test_fences_continue_from_a_continuous_backup(move, tmp_path):
    with taking_rounds(move.old_url, tmp_path) as rounds:
        rounds.take()
        fences = take_fences(move.old, DAY_S)
        rounds.take()
    move.restore("--at", "latest")
    assert take_fences(move.new) == successors(fences)


def test_a_second_restore_raises_fences_but_never_lowers_them(move):
    take_fences(move.old)
    move.back_up()
    move.restore()  # a rehearsal
    fences = take_fences(move.old, DAY_S)
    move.back_up()
    for raised in (len(fences), 0):
        preview = move.restore("--exact", "--dry-run").stderr
        assert f"create 0 keys, overwrite {raised} and delete 0" in preview
        move.restore("--exact", "--yes")
        fences = successors(fences)
        assert take_fences(move.new) == fences


def test_an_unused_fence_does_not_take_the_place_of_the_current_one(move):
    """Restores of 0.8 left such records, if they changed the number of slots."""
    move.old.put(fence_key_of(b"lock:{user:7}", move.new_slot_count), 5)
    fences = take_fences(move.old, DAY_S)
    move.back_up()
    move.restore()
    assert take_fences(move.new) == successors(fences)


def test_other_keys_with_the_prefix_of_fences_keep_their_names_and_values(move):
    others = {"fence:{0}": "a", "fence:{0}north": [1], "fence:{park}{2}": None}
    move.old.put_many(others)
    move.back_up()
    move.restore()
    move.restore("--replace")
    assert dict(move.new.scan()) == others


def test_held_locks_and_rate_limits_stay_in_force(move):
    def leases(db):
        return recipes.lock(db, "{a}", ttl=DAY_S), recipes.semaphore(db, "{a}", 1, ttl=DAY_S)

    assert recipes.rate_limit(move.old, "api", 10, DAY_S).allow(10)
    lock, semaphore = leases(move.old)
    with lock, semaphore, recipes.election(move.old, "{a}", "me", ttl=DAY_S):
        move.back_up()
    move.restore()
    for lease in leases(move.new):
        with pytest.raises(recipes.NotAcquired):
            lease.acquire(timeout=0)
    assert recipes.election(move.new, "{a}", "other").leader() == "me"
    assert not recipes.rate_limit(move.new, "api", 10, DAY_S).allow(5)


def test_a_queue_keeps_its_jobs_in_order(move):
    for number in range(3):
        recipes.queue(move.old, "mail").put(number)
    move.back_up()
    move.restore()
    queue = recipes.queue(move.new, "mail")
    queue.put(3)
    for number in range(4):
        with queue.take(timeout=WAIT_S) as job:
            assert job.value == number


def test_large_values_can_be_read_and_appended_to(move):
    large = random.Random(1).randbytes(3_000_000)
    move.old.put("large", large)
    with move.old.open("{tag}log", "ab") as file:
        file.write(large)
    move.back_up()
    move.restore()
    with move.new.open("{tag}log", "ab") as file:
        file.write(b"more")
    assert move.new.get("large") == large
    assert move.new.get("{tag}log") == large + b"more"


@contextmanager
def redis_databases(url):
    """Yield the clients of a database in one slot, and of one that is spread."""
    with (
        gateway(url, "--spread", "1") as port,
        redis.Redis("127.0.0.1", port, db=0, socket_timeout=WAIT_S) as plain,
        redis.Redis("127.0.0.1", port, db=1, socket_timeout=WAIT_S) as spread,
    ):
        yield plain, spread


def test_redis_databases_keep_their_keys(move):
    items = [b"%0100d" % number for number in range(1_500)]
    keys = {b"list:%d" % number for number in range(5)}
    with redis_databases(move.old_url) as databases:
        for database in databases:
            for key in keys:
                database.rpush(key, *items)
    move.back_up()
    move.restore()
    with redis_databases(move.new_url) as databases:
        for database in databases:
            assert set(database.scan_iter()) == keys
            for key in keys:
                database.rpush(key, b"more")
                assert database.lrange(key, 0, -1) == [*items, b"more"]
