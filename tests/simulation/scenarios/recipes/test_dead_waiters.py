"""Waiters that were killed leave their places in the line. They delay the others only briefly."""

import asyncio
from contextlib import suppress
from random import Random
from unittest.mock import patch

import pytest

from kvstore import recipes
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.runtime.machines import Caller

DELAY_S_MAX = 4.5


def now():
    return asyncio.get_running_loop().time()


async def leave_places(recipe, count):
    for _ in range(count):
        await recipe._line._enter()


class Mail:
    """A queue with its workers, and how long each job has waited for one."""

    def __init__(self, db):
        self.queue = recipes.queue(db, "mail")
        self.job_s = 0.0
        self.delays_s = []
        self.workers = []

    async def add_worker(self):
        self.workers.append(asyncio.create_task(self._work()))
        await asyncio.sleep(0.02)

    async def _work(self):
        while True:
            async with await self.queue.take() as job:
                self.delays_s.append(now() - job.value)
                await asyncio.sleep(self.job_s)

    async def put(self, delay=0):
        await self.queue.put(now() + delay, delay=delay)

    async def longest_delay_s(self, jobs):
        for _ in range(60):
            if len(self.delays_s) == jobs:
                break
            await asyncio.sleep(0.5)
        for worker in self.workers:
            worker.cancel()
        await asyncio.gather(*self.workers, return_exceptions=True)
        assert len(self.delays_s) == jobs
        return max(self.delays_s)


@pytest.fixture
def cluster():
    return CalmCluster(8)


@pytest.mark.long
@pytest.mark.parametrize("dead", [3, 4, 32, 200])
def test_jobs_that_keep_arriving_are_taken(cluster, dead):
    async def scenario(db):
        mail = Mail(db)
        await leave_places(mail.queue, dead)
        for _ in range(2):
            await mail.add_worker()
        for _ in range(12):
            await mail.put()
            await asyncio.sleep(0.5)
        return await mail.longest_delay_s(12)

    assert cluster.call(scenario(cluster.caller.client)) < DELAY_S_MAX


@pytest.mark.parametrize("delay", [0, 3])
@pytest.mark.parametrize("dead", [3, 40])
def test_a_single_job_is_taken_after_a_quiet_time(cluster, dead, delay):
    async def scenario(db):
        mail = Mail(db)
        await leave_places(mail.queue, dead)
        await mail.add_worker()
        await asyncio.sleep(4.3)
        await mail.put(delay)
        return await mail.longest_delay_s(1)

    assert cluster.call(scenario(cluster.caller.client)) < DELAY_S_MAX


@pytest.mark.long
def test_a_backlog_does_not_wait_for_each_dead_worker_between_live_ones(cluster):
    async def scenario(db):
        mail = Mail(db)
        mail.job_s = 3_600
        for _ in range(30):
            await leave_places(mail.queue, 1)
            await mail.add_worker()
        await asyncio.gather(*(mail.put() for _ in range(40)))
        return await mail.longest_delay_s(30)

    assert cluster.call(scenario(cluster.caller.client)) < DELAY_S_MAX


@pytest.mark.parametrize("dead", [3, 40])
def test_renewals_of_other_holders_do_not_keep_a_semaphore_closed(cluster, dead):
    async def scenario(db):
        holder, waiter = (recipes.semaphore(db, "gpus", 2, ttl=1) for _ in range(2))
        async with holder:
            await leave_places(holder, dead)
            begun = now()
            await waiter.acquire(timeout=30)
            return now() - begun

    assert cluster.call(scenario(cluster.caller.client)) < DELAY_S_MAX


@pytest.mark.parametrize("dead", [3, 40])
def test_a_released_lock_passes_the_dead(cluster, dead):
    async def scenario(db):
        holder, waiter = (recipes.lock(db, "leader", ttl=1) for _ in range(2))
        async with holder:
            await leave_places(holder, dead)
            waiting = asyncio.create_task(waiter.acquire(timeout=30))
            await asyncio.sleep(4.3)
        released = now()
        await waiting
        return now() - released

    assert cluster.call(scenario(cluster.caller.client)) < DELAY_S_MAX


@pytest.mark.parametrize("dead", [3, 40])
def test_callers_that_are_cancelled_after_a_second_pass_the_dead(cluster, dead):
    async def scenario(db):
        await leave_places(recipes.lock(db, "report"), dead)
        served = []
        for number in range(3):
            with suppress(TimeoutError):
                async with asyncio.timeout(1), recipes.lock(db, "report"):
                    served.append(number)
        return served

    assert cluster.call(scenario(cluster.caller.client)) == [1, 2]


@pytest.mark.long
def test_a_waiter_far_back_keeps_waiting_through_an_outage(cluster):
    db = cluster.caller.client
    holder = recipes.lock(db, "leader", ttl=3_600)
    cluster.call(holder.acquire())
    cluster.call(leave_places(holder, 5))
    network = cluster.caller.process.network
    impatient = Caller(cluster.universe, network, 2, 3, timeout_s=1.0, rng=Random(2))
    waiting = impatient.process.spawn(recipes.lock(impatient.client, "leader").acquire())
    cluster.pass_time(1)
    for machine in cluster.machines:
        machine.crash(silently=False)
    cluster.pass_time(6)
    assert not waiting.done()
    for machine in cluster.machines:
        machine.start()
    cluster.call(holder.release())
    cluster.pass_time(2 * DELAY_S_MAX)
    assert waiting.result() is None


@pytest.mark.long
@pytest.mark.parametrize("dead", [0, 1])
@pytest.mark.parametrize("interval_s", [0, 0.3, 1])
def test_due_jobs_start_soon_beside_many_delayed_ones(cluster, monkeypatch, interval_s, dead):
    monkeypatch.setattr("kvstore.recipes.aio.queue._FIND_PAUSE_S_PER_JOB", 10)

    async def scenario(db):
        mail = Mail(db)
        mail.job_s = 3_600
        await mail.put(delay=86_400)
        for number in range(8):
            await mail.put(delay=3 + number * interval_s)
        await leave_places(mail.queue, dead)
        for _ in range(8):
            await mail.add_worker()
        return await mail.longest_delay_s(8)

    assert cluster.call(scenario(cluster.caller.client)) < 2


@pytest.mark.long
def test_only_the_first_idle_worker_lists_many_delayed_jobs_every_second(cluster, monkeypatch):
    monkeypatch.setattr("kvstore.recipes.aio.queue._FIND_PAUSE_S_PER_JOB", 10)

    async def count_listings(db):
        mail = Mail(db)
        for _ in range(4):
            await mail.add_worker()
        await mail.put(delay=86_400)
        await asyncio.sleep(5)
        with patch.object(mail.queue, "_list", wraps=mail.queue._list) as listing:
            await asyncio.sleep(20)
        await mail.put()
        assert await mail.longest_delay_s(1) < 0.1
        return listing.call_count

    assert 19 <= cluster.call(count_listings(cluster.caller.client)) <= 20 + 3 * 2


def test_a_frozen_cluster_delays_the_cancellation_of_a_new_waiter_only_briefly(
    cluster, monkeypatch
):
    db = cluster.caller.client
    put = db.put

    async def freeze_at_the_place(key, *arguments, **options):
        if "place:" in key:
            for machine in cluster.machines:
                machine.process.pause()
        return await put(key, *arguments, **options)

    async def seconds_to_cancel():
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.5) as timeout:
                await recipes.queue(db, "mail").take()
        return now() - timeout.when()

    monkeypatch.setattr(db, "put", freeze_at_the_place)
    assert 0.5 < cluster.call(seconds_to_cancel()) < 2.5
