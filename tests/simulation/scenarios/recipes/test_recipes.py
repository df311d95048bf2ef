"""Recipes in virtual time, while their processes and the nodes are killed, frozen and cut off."""

import asyncio
import random
from collections import Counter
from typing import Any

import pytest

from kvstore import recipes
from kvstore.errors import KVError
from tests.simulation.seeds import chunks
from tests.simulation.workloads.worker_pool import WORKERS, WorkerPool

TTL_S = 2.0


@pytest.mark.parametrize("seeds", chunks(30, size=1, quick=0))
def test_a_lock_has_one_owner(seeds):
    for seed in seeds:
        locks: list[Any] = []
        turns: list[tuple[int, Any]] = []

        async def work(db, locks=locks, turns=turns):
            lock = recipes.lock(db, "busy", ttl=TTL_S)
            locks.append(lock)
            while True:
                try:
                    async with lock:
                        assert {each for each in locks if each.is_held} <= {lock}
                        turns.append((lock.fence, lock))
                        await asyncio.sleep(random.uniform(0.1, 0.4))
                except recipes.LeaseLost:
                    pass
                except KVError:
                    await asyncio.sleep(0.1)

        pool = WorkerPool(seed, work)
        pool.suffer()
        pool.cluster.pass_time(10)
        fences = [fence for fence, _ in turns]
        assert fences == sorted(set(fences))
        turns.clear()
        pool.cluster.pass_time(10)
        pool.close()
        shares = Counter(id(lock) for _, lock in turns)
        assert len(shares) == WORKERS
        assert max(shares.values()) - min(shares.values()) <= 1


@pytest.mark.parametrize("seeds", chunks(30, size=1, quick=0))
def test_each_job_is_done_and_no_failing_one_holds_up_the_others(seeds):
    for seed in seeds:
        begun: Counter[str] = Counter()
        done: Counter[str] = Counter()
        jobs = [f"job {number}" for number in range(80)]

        async def work(db, begun=begun, done=done):
            queue = recipes.queue(db, "busy", ttl=TTL_S, attempts=30, pause=0.1)
            while True:
                try:
                    job = await queue.take()
                    begun[job.value] += 1
                    async with job:
                        await asyncio.sleep(random.uniform(0, 1))
                        if job.value == "bad":
                            raise ValueError(job.value)
                    done[job.value] += 1
                except ValueError, recipes.JobLost:
                    pass
                except KVError:
                    await asyncio.sleep(0.1)

        pool = WorkerPool(seed, work)
        queue = recipes.queue(pool.cluster.caller.client, "busy")
        for job in ("bad", *jobs[:40]):
            pool.cluster.call(queue.put(job))
        pool.suffer()
        for job in jobs[40:]:
            pool.cluster.call(queue.put(job))
        pool.cluster.pass_time(60)
        assert pool.cluster.call(queue.waiting()) == 1  # the bad one
        pool.close()
        assert set(begun) == {"bad", *jobs}
        assert set(done.values()) == {1}


@pytest.mark.long
def test_without_faults_each_job_is_begun_once_and_in_order():
    begun = []

    async def work(db):
        queue = recipes.queue(db, "calm")
        while True:
            async with await queue.take() as job:
                begun.append(job.value)
                await asyncio.sleep(0.01)

    pool = WorkerPool(1, work)
    queue = recipes.queue(pool.cluster.caller.client, "calm")
    for number in range(100):
        pool.cluster.call(queue.put(number))
    pool.cluster.pass_time(10)
    pool.close()
    assert sorted(begun) == list(range(100))
    assert all(abs(place - number) < 4 * WORKERS for place, number in enumerate(begun))
