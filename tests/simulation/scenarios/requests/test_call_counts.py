"""How many Python calls the nodes make, so that unnecessary work does not return unnoticed."""

import asyncio
import re
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from kvstore.client.aio import AsyncClient
from tests.simulation.runtime.calm_cluster import NODES, CalmCluster, count_calls

KEYS = [f"k{number}" for number in range(3_000)]
VALUE = b"x" * 100
MANY = 100
TRANSACTION_FILES = r"cluster/transactions/|/(locks|coordinations|loading|transaction_\w+)\.py"
REST_CALLS_MAX = 570
"""Calls a second of a node that nobody uses, whatever it holds."""


@pytest.fixture(scope="module")
def cluster() -> CalmCluster:
    return filled_cluster()


def filled_cluster() -> CalmCluster:
    """Three nodes that hold the keys. They never run a transaction across slots."""
    cluster = CalmCluster(slot_count=256)
    cluster.call(cluster.caller.client.put_many(dict.fromkeys(KEYS, VALUE)))
    return cluster


def get(db: AsyncClient, repeat: int) -> Coroutine[Any, Any, Any]:
    return db.get(KEYS[repeat])


def put(db: AsyncClient, repeat: int) -> Coroutine[Any, Any, Any]:
    return db.put(KEYS[repeat], VALUE)


def get_many(db: AsyncClient, repeat: int) -> Coroutine[Any, Any, Any]:
    return db.get_many(KEYS[repeat * MANY :][:MANY])


def put_many(db: AsyncClient, repeat: int) -> Coroutine[Any, Any, Any]:
    return db.put_many(dict.fromkeys(KEYS[repeat * MANY :][:MANY], VALUE))


async def put_and_delete_many(db: AsyncClient, repeat: int) -> None:
    await put_many(db, repeat)
    await db.delete_many(KEYS[repeat * MANY :][:MANY])


@pytest.mark.parametrize(
    ("operation", "keys", "nodes_max", "client_max"),
    [
        (get, 1, 59, 16),
        (put, 1, 196, 20),
        (get_many, MANY, 2.05, 0.96),
        pytest.param(put_many, MANY, 28, 1.5, marks=pytest.mark.long),
        pytest.param(put_and_delete_many, MANY, 68, 2.5, marks=pytest.mark.long),
    ],
)
def test_an_operation_makes_few_calls(
    cluster: CalmCluster,
    operation: Callable[..., Any],
    keys: int,
    nodes_max: int,
    client_max: float,
) -> None:
    """Of all nodes together and of the client, for each key."""
    db, repeats = cluster.caller.client, 20

    async def work() -> None:
        for repeat in range(repeats):
            await operation(db, repeat)

    cluster.call(work())  # the client learns where the slots are
    # The least of eight: a probe or an expiry may fall into any of them.
    calls = min(count_calls(lambda: cluster.call(work())) for _ in range(8))
    assert calls.nodes / repeats / keys <= nodes_max, calls.most
    assert calls.client / repeats / keys <= client_max, calls.most


def test_no_code_of_transactions_across_slots_runs_unless_they_are_used(
    cluster: CalmCluster,
) -> None:
    db = cluster.caller.client

    async def work() -> None:
        for operation in (get, put, get_many):
            await operation(db, 0)
        await db.batch({"{tag}a": 1, "{tag}b": 2}, ttl=0.01)
        await db.scan_page("{tag}")
        await asyncio.sleep(0.2)  # timers, and the expiry of the batch

    names = count_calls(lambda: cluster.call(work())).names
    assert [name for name in names if re.search(TRANSACTION_FILES, name)] == []


@pytest.mark.long
def test_a_node_at_rest_does_next_to_nothing() -> None:
    cluster = filled_cluster()  # the scrub would also read the key logs that other tests leave
    cluster.pass_time(30)
    seconds = 20
    calls = count_calls(lambda: cluster.pass_time(seconds))
    assert calls.nodes / NODES / seconds <= REST_CALLS_MAX, calls.most
