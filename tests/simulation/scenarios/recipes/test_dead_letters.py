"""The two keys of a dead letter are deleted together, which separate operations are not (R40)."""

import asyncio

import pytest

from kvstore import recipes
from kvstore.cluster.replication import writes
from kvstore.errors import PartialFailure
from tests.simulation.runtime.calm_cluster import CalmCluster


async def queue_with_dead_letter(db):
    queue = recipes.queue(db, "mail", attempts=1)
    await queue.put("letter")
    await (await queue.take()).fail("no such address")
    return queue


def test_two_programs_delete_and_retry_a_job_once_in_a_nearly_full_slot(monkeypatch):
    async def scenario(db):
        queue = await queue_with_dead_letter(db)
        first, second = [job for _ in range(2) async for job in queue.failed()]
        with monkeypatch.context() as patch:
            patch.setattr(writes, "SLOT_OPERATIONS_IN_FLIGHT_MAX", 1)
            deleting = asyncio.create_task(first.delete())
            await asyncio.sleep(0.02)  # a refused operation is retried later than this
        await second.delete()
        await deleting
        await first.retry()
        await second.retry()
        return await queue.waiting()

    cluster = CalmCluster(8)
    assert cluster.call(scenario(cluster.caller.client)) == 1


def test_a_refused_delete_does_not_let_a_job_be_retried_twice(monkeypatch):
    async def scenario(db):
        queue = await queue_with_dead_letter(db)
        first, second = [job for _ in range(2) async for job in queue.failed()]
        with monkeypatch.context() as patch:
            patch.setattr(writes, "SLOT_OPERATIONS_IN_FLIGHT_MAX", 0)
            with pytest.raises(PartialFailure):
                await first.delete()
        await second.retry()
        await first.retry()
        return await queue.waiting()

    cluster = CalmCluster(8, nodes=1)
    assert cluster.call(scenario(cluster.caller.client)) == 1
