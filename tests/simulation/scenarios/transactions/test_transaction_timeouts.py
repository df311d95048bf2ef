"""On a healthy cluster, the error of a timeout names contention or size, and no node."""

import asyncio

import pytest

import kvstore
from kvstore.cluster.operations import Get
from tests.simulation.runtime.calm_cluster import CalmCluster

pytestmark = pytest.mark.long


def error_of(cluster, function, timeout):
    with pytest.raises(kvstore.KVError) as caught:
        cluster.call(cluster.caller.client.transact(function, timeout=timeout))
    return caught.value


def test_a_function_with_too_many_reads():
    async def read_one_by_one(tx):
        for number in range(1_000):
            await tx.get(f"{{t}}{number}")

    error = error_of(CalmCluster(4, delay_seconds=0.005), read_one_by_one, 1)
    assert isinstance(error, kvstore.Unavailable)
    assert "keys, used up the timeout of 1 s; the transaction was not committed" in str(error)
    assert "did not answer" not in str(error)


def test_a_commit_that_begins_too_late_can_still_be_settled():
    async def write_late(tx):
        await asyncio.sleep(0.999)
        tx.put("n", 1)

    cluster = CalmCluster(4, delay_seconds=0.005)
    cluster.call(cluster.caller.client.count())
    error = error_of(cluster, write_late, 1)
    assert error.operation_id in str(error)
    assert "its function, with 1 key, used up" in str(error)


def test_conflicts_until_the_deadline():
    async def add(tx):
        number = await tx.get("n", 0)
        other.process.spawn(other.client.incr("n"))
        await asyncio.sleep(0.3)  # the time ends during the fourth run, whatever the backoff
        tx.put("n", number + 1)

    cluster = CalmCluster(4)
    other = cluster.another_caller()
    error = error_of(cluster, add, 1)
    assert type(error) is kvstore.DeadlineExceeded
    assert "contention with other writers used up" in str(error)


@pytest.mark.parametrize("token_aware", [True, False])
def test_a_wait_for_a_turn(token_aware):
    async def queue_up():
        driver = other.client._driver
        await other.client.incr("n")
        await driver.execute(Get(b"n", turn_ms=1_000), b"n", driver.deadline(None))

    async def add(tx):
        tx.put("n", await tx.get("n", 0) + 1)
        for _ in range(4):
            other.process.spawn(queue_up())
        await asyncio.sleep(0.1)

    cluster = CalmCluster(4)
    other = cluster.another_caller()
    cluster.caller.client._core.token_aware = token_aware
    error = error_of(cluster, add, 0.9)
    assert type(error) is kvstore.DeadlineExceeded
    assert "contended" in str(error)
    assert "did not answer" not in str(error)
