"""All main calls work while one node of four is far from all others. Times are virtual."""

import asyncio
from functools import partial

import pytest

from kvstore import recipes
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.scenarios.backups.test_distant_backups import move_away
from tests.simulation.scenarios.transactions.test_transaction_load import Bystanders
from tests.simulation.scenarios.transactions.test_transaction_progress import total, transfer

pytestmark = pytest.mark.long

NAMES = [f"k{number:02}" for number in range(12)]
"""Enough keys for each node to lead some."""


async def single_keys(db):
    for key in NAMES:
        await db.put(key, 1, ttl=3_600)
        assert await db.incr(key) == 2
        await db.update(key, lambda number: number + 1)
        await db.touch(key, ttl=None)
        assert await db.get(key) == 3
        assert await db.delete(key)


async def many_keys(db):
    await db.put_many(dict.fromkeys(NAMES, 1))
    await db.batch(dict.fromkeys(NAMES, 2))
    assert await db.get_many(NAMES) == dict.fromkeys(NAMES, 2)
    assert await db.count("k") == len(NAMES)
    assert sorted([key async for key, _ in db.scan("k")]) == NAMES
    assert (await db.scan_page("k", start="k03", limit=2, ordered=True)).keys == NAMES[3:5]
    assert await db.delete_prefix("k") == len(NAMES)


async def transactions(db):
    async def book(flight, tx):
        if not await tx.scan(f"{flight}:") and not await tx.get(f"closed:{flight}"):
            tx.put(f"{flight}:ada", True)
            tx.incr("booked")

    for flight in NAMES:
        await db.transact(partial(book, flight))
    assert await db.get("booked") == len(NAMES)


async def contention(db):
    async def add(tx):
        for key in NAMES:
            tx.incr(key)

    await asyncio.gather(*(db.transact(add) for _ in range(3)))
    for key in NAMES:
        await asyncio.gather(*(db.update(key, lambda number: number + 1) for _ in range(3)))
    assert await db.get_many(NAMES) == dict.fromkeys(NAMES, 6)


async def large_values(db):
    for key in NAMES[:4]:
        await db.put(key, bytes(1_500_000))
        assert await db.get(key) == bytes(1_500_000)


async def watches(db):
    async with db.watch("k") as watch:
        await db.put_many(dict.fromkeys(NAMES, 1))
        assert sorted([(await anext(watch)).key for _ in NAMES]) == NAMES


async def locks_and_queues(db):
    for name in NAMES[:6]:
        jobs = recipes.queue(db, name)
        async with recipes.lock(db, name, ttl=3_600):
            await jobs.put(name)
        async with await jobs.take() as job:
            assert job.value == name


@pytest.fixture(params=[200, pytest.param(400, marks=pytest.mark.longest)])
def cluster(request):
    cluster = CalmCluster(16, nodes=4)
    cluster.pass_time(1)
    move_away(cluster, cluster.machines[3], round_trip_ms=request.param)
    cluster.pass_time(5)
    return cluster


@pytest.mark.parametrize(
    "calls",
    [single_keys, many_keys, transactions, contention, large_values, watches, locks_and_queues],
)
def test_the_calls_succeed(cluster, calls):
    task = cluster.caller.process.spawn(calls(cluster.caller.client))
    assert cluster.universe.run(cluster.universe.now + 300, task.done)
    task.result()


def test_a_read_of_many_keys_ends_beside_steady_writers(cluster):
    db = cluster.caller.client
    cluster.call(db.batch(dict.fromkeys(NAMES, 0)))
    transfers = [partial(transfer, *NAMES[at : at + 2]) for at in range(0, 8, 2)]
    calls = [lambda db, each=each: db.transact(each) for each in transfers]
    writers = Bystanders(cluster, calls, pause_s=0.1)
    assert cluster.call(db.transact(partial(total, NAMES))) == 0
    writers.stop()
