"""Transactions of separate clients on one key, in virtual time and with fixed seeds."""

import asyncio
import random
from functools import partial
from statistics import median

import pytest

from kvstore.client.transactions import read_set
from tests.simulation.runtime.calm_cluster import CalmCluster

OVERTAKES_MAX = 500


def overtakes_of_a_slow_client(seed):
    """Count the commits of a client that calls in a loop, during one slow call of another."""
    random.seed(seed)
    cluster = CalmCluster(slot_count=4)
    fast, slow = cluster.caller, cluster.another_caller(11 + seed)
    commits = 0

    async def add(tx):
        tx.put("n", await tx.get("n", 0) + 1)

    async def add_slowly(tx):
        await add(tx)
        await asyncio.sleep(0.05)

    waiting = slow.process.spawn(slow.client.transact(add_slowly, timeout=60))

    async def call_in_a_loop():
        nonlocal commits
        while not waiting.done() and commits <= OVERTAKES_MAX:
            await fast.client.transact(add)
            commits += 1

    cluster.call(call_in_a_loop())
    cluster.pass_time(2)
    waiting.result()
    assert cluster.call(fast.client.get("n")) == commits + 1
    return commits


@pytest.mark.long
def test_a_client_that_always_wins_lets_a_slow_one_through():
    """Without turns the slow client waits as long as the other one goes on, with every seed.

    With turns, single calls still have a long tail, so the bound is on the median.
    """
    assert 0 < median(map(overtakes_of_a_slow_client, range(15))) <= OVERTAKES_MAX


@pytest.mark.long
@pytest.mark.parametrize("tag", ["{one}", ""])
@pytest.mark.parametrize("has_logs", [True, False])
def test_a_uniqueness_check_beside_a_contended_counter_adds_no_runs(tag, has_logs, monkeypatch):
    if not has_logs:  # a batch of conditions validates instead
        monkeypatch.setattr(read_set, "validate_absent", lambda *_: iter(()))
    cluster = CalmCluster(slot_count=8)
    counter = f"{tag}users"
    cluster.call(cluster.caller.client.batch({counter: 0, "a": 0, "b": 0}))
    runs = 0

    async def sign_up(name, tx):
        nonlocal runs
        runs += 1
        found = await tx.get_many([name, counter])
        tx.put(name, value=True)
        tx.put(counter, found[counter] + 1)

    async def work(caller):
        for number in range(15):
            await caller.client.transact(partial(sign_up, f"{tag}{caller.host}:{number}"))

    callers = [cluster.another_caller(number) for number in range(2, 8)]
    tasks = [caller.process.spawn(work(caller)) for caller in callers]
    cluster.universe.run(cluster.universe.now + 60, lambda: all(task.done() for task in tasks))
    assert cluster.call(cluster.caller.client.get(counter)) == 90
    assert runs / 90 < 2.4  # one run to learn the keys, and one in the caller's turn
