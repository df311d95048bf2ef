"""Short runs of the models, with a fault at each request of one call in turn."""

import asyncio
from contextlib import contextmanager

import pytest

from kvstore.recipes import LeaseLost
from tests.simulation.recipe_models.locks import LockMachine, SemaphoreMachine
from tests.simulation.recipe_models.queues import QueueMachine
from tests.simulation.recipe_models.workers import TTL_S, Fault


@contextmanager
def running(kind):
    machine = kind()
    try:
        yield machine
    finally:
        machine.teardown()


@pytest.mark.parametrize("request_number", range(2))
@pytest.mark.parametrize("fault", Fault)
def test_the_last_fail_ends_the_hold(fault, request_number):
    with running(QueueMachine) as machine:
        machine.create(attempts=1, jobs=1)
        machine.take(0, timeout=0, fault=None, calls=["raise"], later_fault=(fault, request_number))
        machine.finish_calls()
        assert not machine.taken[0].job.is_held


@pytest.mark.parametrize("request_number", range(2))
@pytest.mark.parametrize(("slow", "fast"), [(0, 1), (0, 2), (2, 0)])
def test_a_slow_owner_has_a_higher_fence_than_one_that_overtook_it(slow, fast, request_number):
    with running(LockMachine) as machine:
        machine.choose_tokens_and_clocks(restricted=0)
        machine.acquire(slow, timeout=None, fault=(Fault.DELAYED, request_number))
        machine.acquire(fast, timeout=0, fault=None)
        earlier = machine.recipes[fast].fence
        machine.release(fast, fault=None)
        machine.finish_calls()
        assert machine.recipes[slow].fence > earlier


@pytest.mark.parametrize(("outage_s", "end"), [(TTL_S / 4, "held"), (1.2 * TTL_S, "lost")])
@pytest.mark.parametrize("kind", [LockMachine, SemaphoreMachine])
def test_a_block_raises_only_after_an_outage_that_outlasts_its_hold(kind, outage_s, end):
    ends = []

    async def block():
        try:
            async with machine.recipes[0]:
                await asyncio.sleep(2 * TTL_S)
        except LeaseLost:
            ends.append("lost")
        else:
            ends.append("held")

    with running(kind) as machine:
        machine.start(0, block)
        assert machine.recipes[0].is_held
        machine.pass_time(outage_s, cut_off=0)
        machine.finish_calls()
    assert ends == [end]


@pytest.mark.parametrize("request_number", range(9))
@pytest.mark.parametrize("kind", [LockMachine, SemaphoreMachine, QueueMachine])
def test_a_cancelled_waiter_leaves_no_place(kind, request_number):
    fault = (Fault.CANCELLED, request_number)
    with running(kind) as machine:
        if kind is QueueMachine:
            machine.create(attempts=1, jobs=0)
            machine.take(2, timeout=0.2, fault=fault, calls=[], later_fault=None)
        else:
            for holder in range(kind.HOLDERS_MAX):
                machine.acquire(holder, timeout=0, fault=None)
            machine.acquire(2, timeout=0.2, fault=fault)
        machine.pass_time(1, cut_off=None)
        assert machine.stored(kind.PLACES) == {}
