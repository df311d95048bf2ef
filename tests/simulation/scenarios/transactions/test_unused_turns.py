"""A caller that writes nothing gives up its turn at once, and no turn of another caller."""

import asyncio
from contextlib import suppress

import pytest

import kvstore
from kvstore.client.turns import Turn
from kvstore.cluster.operations import Atomic, Get
from kvstore.node.routing.update_turns import TURN_MS_MAX
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.scenarios.slowness.test_slow_disks import happens_within, set_sync_time

SYNC_S = 0.15
ALLOWANCE_S = 1.536
AT_ONCE_S = 0.05
BUYERS = 8
KEY = b"stock"


@pytest.fixture
def cluster():
    cluster = CalmCluster(1, nodes=1)
    set_sync_time(cluster.machines, SYNC_S)
    cluster.call(cluster.caller.client.put(KEY, 1))
    cluster.pass_time(1.5)
    return cluster


def queue_of(cluster):
    return cluster.machines[0].node.router._turns.open.get(KEY)


def start(cluster, flow):
    task = cluster.caller.process.spawn(cluster.caller.client._driver.run(flow))
    cluster.pass_time(AT_ONCE_S)
    return task


def ask_for_turn(cluster, timeout=30):
    """Return a new turn, and the task that waits for it."""
    core = cluster.caller.client._core
    deadline = core.now() + timeout
    turn = Turn(core, deadline)
    return turn, start(cluster, turn.acquire(KEY, TURN_MS_MAX, deadline))


def send(cluster, op):
    """Send an operation under the client's own id, instead of the id of a turn."""
    core = cluster.caller.client._core
    return start(cluster, core.execute_one(op, KEY, core.now() + 30))


async def update(db, sold_out):
    await db.update(KEY, lambda left: left - 1 if left else sold_out())


async def transact(db, sold_out):
    async def buy(tx):
        left = await tx.get(KEY)
        if (new := left - 1 if left else sold_out()) is not None:
            tx.put(KEY, new)

    await db.transact(buy)


def no_change():
    return None


def exception():
    raise LookupError


def cancellation():
    raise asyncio.CancelledError


def invalid_value():
    return object()


@pytest.mark.parametrize("sold_out", [no_change, exception, cancellation, invalid_value])
@pytest.mark.parametrize("call", [update, transact])
def test_all_buyers_soon_learn_that_nothing_is_left(cluster, call, sold_out):
    async def buy(db):
        with suppress(LookupError, kvstore.BadRequest):
            async with db:
                await call(db, sold_out)

    callers = [cluster.another_caller(2 + number) for number in range(BUYERS)]
    tasks = [caller.process.spawn(buy(caller.client)) for caller in callers]
    assert happens_within(cluster, 4 * SYNC_S, lambda: all(task.done() for task in tasks))
    assert all(task.cancelled() or task.exception() is None for task in tasks)
    assert queue_of(cluster) is None


@pytest.mark.parametrize("call", [update, transact])
def test_a_cancelled_caller_leaves_the_queue(cluster, call):
    async def buy(db):
        async with asyncio.timeout(4 * SYNC_S):
            await call(db, exception)

    ask_for_turn(cluster)  # the winner's write ends this turn
    holder, _ = ask_for_turn(cluster)
    callers = [cluster.another_caller(number) for number in (2, 3)]
    tasks = [caller.process.spawn(buy(caller.client)) for caller in callers]
    cluster.pass_time(3 * SYNC_S)
    assert len(queue_of(cluster).waiting) == 1
    _, following = ask_for_turn(cluster)
    cluster.pass_time(SYNC_S)
    assert sum(isinstance(task.exception(), TimeoutError) for task in tasks) == 1
    assert not following.done()
    assert start(cluster, holder.release()).done(), "a release waits for no fsync"
    assert following.done()


def test_the_timeout_of_a_read_cuts_the_allowance_but_not_the_turn(cluster):
    ask_for_turn(cluster, timeout=0.5)
    _, following = ask_for_turn(cluster)
    assert queue_of(cluster).allowance_ms > 500
    assert not happens_within(cluster, 0.7, following.done)
    assert happens_within(cluster, 0.4, following.done)


def test_neither_a_late_release_nor_a_condition_ends_the_turn_of_another_caller(cluster):
    late, _ = ask_for_turn(cluster)
    _, holder = ask_for_turn(cluster)
    _, following = ask_for_turn(cluster)
    assert happens_within(cluster, 5, holder.done)
    condition = Atomic([late.held])
    start(cluster, late.release())
    send(cluster, condition)
    assert not happens_within(cluster, 4 * SYNC_S, following.done)


def test_callers_that_send_no_release_use_up_only_one_allowance(cluster):
    reads = [send(cluster, Get(KEY, turn_ms=100)) for _ in range(BUYERS)]
    assert not reads[1].done()
    assert happens_within(cluster, ALLOWANCE_S + 0.2 * BUYERS, reads[-1].done)


def test_a_writer_behind_an_expired_turn_has_time_for_its_fsync(cluster):
    _, writer, _, last = (send(cluster, Get(KEY, turn_ms=100)) for _ in range(4))
    assert happens_within(cluster, 5, writer.done)
    set_sync_time(cluster.machines, 4 * SYNC_S)
    cluster.call(cluster.caller.client.put(KEY, 0))
    assert not happens_within(cluster, SYNC_S, last.done)
