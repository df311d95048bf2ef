"""Lists and transactions through two gateways are linearizable, and the check would notice."""

import asyncio
import operator
import signal
from contextlib import asynccontextmanager
from functools import partial
from random import Random

import pytest
from redis.asyncio import Redis

from kvstore.redis.execution import committer
from tests.nemesis.redis_history import Commands, Customer, Exchange, faults_in, work_on_cell
from tests.support.cluster_processes import kill, leads, make_cluster, sees_all_alive
from tests.support.local_clusters import running
from tests.support.redis_harness import running_gateways
from tests.support.redis_processes import gateway
from tests.support.waiting import WAIT_S, until, wait_for

CELLS = 20
"""Cells that each group of customers works on, in a test without faults."""

SLOTS = 256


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


@asynccontextmanager
async def groups_with_two_gateways(directory):
    """Yield three groups of customers, each of which uses both gateways."""
    async with running_gateways(directory) as gateways:
        ports = [await gateways.open() for _ in range(2)]
        yield [
            customers_of([await gateways.client(p, decode_responses=True) for p in ports * 2], n)
            for n in range(3)
        ]


async def work_on_one_cell_each(groups, cell):
    await asyncio.gather(*(work_on_cell(group, f"c{n}.{cell}") for n, group in enumerate(groups)))


def faults_of_all(groups):
    assert not [error for group in groups for one in group for error in one.errors]
    return [fault for group in groups for fault in faults_in(group)]


@pytest.mark.long
async def test_two_gateways_answer_like_one_server(tmp_path):
    async with groups_with_two_gateways(tmp_path) as groups:
        for cell in range(CELLS):
            await work_on_one_cell_each(groups, cell)
    assert faults_of_all(groups) == []


async def test_without_the_conditions_the_check_fails(tmp_path, monkeypatch):
    batch_of = committer.batch_of
    monkeypatch.setattr(committer, "batch_of", lambda tx, _, *rest: batch_of(tx, {}, *rest))
    async with groups_with_two_gateways(tmp_path) as groups:
        for cell in range(CELLS):
            await work_on_one_cell_each(groups, cell)
            if faults_of_all(groups):
                break
    assert faults_of_all(groups)


@pytest.mark.long
async def test_also_while_nodes_die_and_freeze(tmp_path):
    cluster = make_cluster(tmp_path)
    stopping, cells_done = asyncio.Event(), [0, 0]

    async def keep_working(number, customers):
        while not stopping.is_set():
            await work_on_cell(customers, f"c{number}.{cells_done[number]}")
            cells_done[number] += 1

    async def work_goes_on():
        """Wait until each group has finished its present cell, and a whole further one."""
        goals = [done + 2 for done in cells_done]
        await until(lambda: all(map(operator.ge, cells_done, goals)), "the customers go on")

    async def others_take_over(node, viewer):
        def lead_all_slots():
            led = leads(cluster.nodes[viewer])
            return node.name not in led and sum(led.values()) == SLOTS

        await asyncio.to_thread(wait_for, lead_all_slots, f"others lead the slots of {node.name}")
        await work_goes_on()

    patient = "--timeout", str(WAIT_S)
    with (
        running(cluster),
        gateway(cluster.url, *patient) as one,
        gateway(cluster.url, *patient) as other,
    ):
        options = {"socket_timeout": WAIT_S, "socket_connect_timeout": WAIT_S}
        clients = [Redis(port=port, decode_responses=True, **options) for port in (one, other) * 4]
        groups = [customers_of(clients[at : at + 4], at) for at in (0, 4)]
        working = asyncio.gather(*(keep_working(n, group) for n, group in enumerate(groups)))
        await work_goes_on()
        for at, node in enumerate(cluster.nodes):
            viewer = (at + 1) % len(cluster.nodes)
            await asyncio.to_thread(kill, node)
            await others_take_over(node, viewer)
            cluster.start_node(node)
            await asyncio.to_thread(cluster.wait_ready, WAIT_S)
            is_back = partial(sees_all_alive, cluster, viewer)
            await asyncio.to_thread(wait_for, is_back, f"{node.name} counts as alive")
            node.signal(signal.SIGSTOP)
            await others_take_over(node, viewer)
            node.signal(signal.SIGCONT)
        stopping.set()
        await working
        for client in clients:
            await client.aclose()
    assert faults_of_all(groups) == []
