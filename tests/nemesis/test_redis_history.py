"""Lists and transactions through two gateways are linearizable, and the check would notice."""

from __future__ import annotations

import asyncio
import secrets
import signal
import time
from random import Random

import pytest
from redis.asyncio import Redis

from kvstore.redis import partition
from scripts.common.cluster import running
from tests.nemesis.redis_history import Commands, Customer, Exchange, faults_in, keep_working
from tests.support.cluster_processes import kill, make_cluster
from tests.support.redis_harness import running_gateways
from tests.support.redis_processes import gateway
from tests.support.waiting import WAIT_S


def customers_of(clients, number):
    return [Customer(db, f"{number}c{n}", Random(f"{number} {n}")) for n, db in enumerate(clients)]


def test_a_lost_item_and_half_a_transaction_are_noticed():
    def faults(*history):
        (one,) = customers_of([None], 0)
        for action, answer in history:
            one.ledger.end(one.ledger.begin("c", "cell", action), answer)
        return len(faults_in([one]))

    push = Commands((("RPUSH", "a", "x"),)), [1]
    both = Commands((("LPOP", "a"), ("INCRBY", "n", 1))), ["x", 1]
    assert not faults(push, both, (Exchange(5), 1), (Exchange(6), 5), (Exchange(7), None))
    assert faults(push, (Commands((("LPOP", "a"),)), [None]))
    assert faults(push, both, (Commands((("LRANGE", "a", 0, -1),)), [["x"]]))
    assert faults(push, both, (Exchange(5), 0))


async def work_with_two_gateways(directory, seconds):
    async with running_gateways(directory) as gateways:
        ports = [await gateways.open() for _ in range(2)]
        cells = [
            customers_of([await gateways.client(p, decode_responses=True) for p in ports * 2], n)
            for n in range(3)
        ]
        stopping = asyncio.Event()
        asyncio.get_running_loop().call_later(seconds, stopping.set)
        await asyncio.gather(*(keep_working(c, f"c{n}", stopping) for n, c in enumerate(cells)))
    assert not [error for customers in cells for one in customers for error in one.errors]
    return [fault for customers in cells for fault in faults_in(customers)]


async def test_two_gateways_answer_like_one_server(tmp_path):
    assert await work_with_two_gateways(tmp_path, 2.0) == []


async def test_without_the_conditions_the_check_fails(tmp_path, monkeypatch):
    batch_of = partition.batch_of
    monkeypatch.setattr(partition, "batch_of", lambda tx, _, *rest: batch_of(tx, {}, *rest))
    deadline = time.monotonic() + WAIT_S
    while not await work_with_two_gateways(tmp_path / secrets.token_hex(4), 1.0):
        assert time.monotonic() < deadline


@pytest.mark.long
async def test_also_while_nodes_die_and_freeze(tmp_path):
    cluster = make_cluster(tmp_path)
    loop = asyncio.get_running_loop()
    with running(cluster), gateway(cluster.url) as one, gateway(cluster.url) as other:
        clients = [Redis(port=port, decode_responses=True) for port in (one, other) * 4]
        cells = [customers_of(clients[at : at + 4], at) for at in (0, 4)]
        stopping = asyncio.Event()
        working = [
            asyncio.create_task(keep_working(some, f"c{n}", stopping))
            for n, some in enumerate(cells)
        ]
        for node in cluster.nodes:
            await loop.run_in_executor(None, kill, node)
            await asyncio.sleep(4.0)
            cluster.start_node(node)
            await loop.run_in_executor(None, cluster.wait_ready, WAIT_S)
            node.signal(signal.SIGSTOP)
            await asyncio.sleep(4.0)
            node.signal(signal.SIGCONT)
        stopping.set()
        assert min(await asyncio.gather(*working)) > 3
        for client in clients:
            await client.aclose()
    for customers in cells:
        assert not [error for one in customers for error in one.errors]
        assert faults_in(customers) == []
