"""Recipes go to a spawned worker, without what their process holds."""

import multiprocessing
import operator
import os
import pickle
from concurrent.futures import ProcessPoolExecutor

import pytest

import kvstore
from kvstore import recipes
from tests.support.waiting import WAIT_S


@pytest.mark.long
def test_a_spawned_worker_shares_a_queue_and_a_lock(db):
    queue, lock = recipes.queue(db, "spawned", ttl=WAIT_S), recipes.lock(db, "spawned", ttl=WAIT_S)
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as worker, lock:
        worker.submit(queue.put, "job").result()
        with pytest.raises(recipes.NotAcquired):
            worker.submit(lock.acquire, 0).result()
        assert not worker.submit(operator.attrgetter("is_held"), lock).result()
        worker.submit(lock.release).result()
        assert db.get(lock.key)
        owner = worker.submit(operator.attrgetter("value"), lock).result()
        assert owner.startswith(f"process {worker.submit(os.getpid).result()} ")
    with queue.take(timeout=0) as job:
        assert job.value == "job"


@pytest.mark.parametrize(
    "make",
    [
        lambda db: recipes.lease(db, "pickled", ttl=WAIT_S),
        lambda db: recipes.election(db, "pickled", "me", ttl=WAIT_S),
        lambda db: recipes.semaphore(db, "pickled", 1, ttl=WAIT_S),
        lambda db: recipes.announce(db, "pickled", ttl=WAIT_S),
    ],
    ids=["lease", "election", "semaphore", "announcement"],
)
async def test_a_copy_does_not_hold_what_the_original_holds(cluster, db, make):
    with make(db) as held:
        assert not pickle.loads(pickle.dumps(held)).is_held
    async with kvstore.connect_async(cluster.url, timeout=60) as client, make(client) as held:
        assert not pickle.loads(pickle.dumps(held)).is_held
