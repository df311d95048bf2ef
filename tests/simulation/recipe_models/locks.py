"""The models of a lock and of a semaphore: few enough holders, rising fences, and progress."""

import asyncio
from functools import partial

from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, rule

from kvstore import recipes
from tests.simulation.recipe_models.workers import (
    TIMEOUT_S,
    TTL_S,
    WORKERS,
    Fault,
    WorkersMachine,
    faults,
    timeouts,
    workers,
)


class SemaphoreMachine(WorkersMachine):
    PLACES = "waiting:{semaphore:s}:place:"
    KEYS = "semaphore:"
    HOLDERS_MAX = 2

    def __init__(self):
        super().__init__()
        self.recipes = [self.make(worker.db) for worker in self.workers]
        self.may_hold = set()
        """The workers that have acquired, and have not called `release` since."""

    def make(self, db):
        return recipes.semaphore(db, "s", self.HOLDERS_MAX, ttl=TTL_S)

    def note_acquired(self, worker):
        assert self.recipes[worker].is_held
        self.may_hold.add(worker)
        self.holders_are_few()

    @rule(worker=workers, timeout=timeouts, fault=faults)
    def acquire(self, worker, timeout, fault):
        async def call():
            await self.recipes[worker].acquire(timeout)
            self.note_acquired(worker)

        self.start(worker, call, fault)

    @rule(worker=workers, fault=faults)
    def release(self, worker, fault):
        self.start(worker, partial(self._release, worker), fault)

    async def _release(self, worker):
        self.may_hold.discard(worker)
        await self.recipes[worker].release()

    @rule(worker=workers, releases_inside=st.booleans(), fault=faults)
    def run_block(self, worker, releases_inside, fault):
        async def call():
            async with self.recipes[worker]:
                self.note_acquired(worker)
                self.may_hold.discard(worker)
                if releases_inside:
                    await self.recipes[worker].release()

        self.start(worker, call, fault)

    @rule(
        order=st.permutations(range(WORKERS)),
        fault=st.sampled_from([Fault.DELAYED, Fault.CANCELLED]),
        request=st.sampled_from(range(4)),
        is_held=st.booleans(),
    )
    def race(self, order, fault, request, is_held):
        """Start a race with an empty line, which the other rules rarely leave."""
        self._serve_waiters()
        slow, fast, holder = order
        if is_held:
            self.acquire(holder, timeout=0, fault=None)
        self.run_block(slow, releases_inside=False, fault=(fault, request))
        self.run_block(fast, releases_inside=False, fault=None)
        self.pass_time(TIMEOUT_S, cut_off=None)

    @rule(worker=workers, fault=faults)
    def write_while_held(self, worker, fault):
        async def write(tx):
            self.recipes[worker].check(tx=tx)
            tx.put("guarded", worker)

        async def call():
            was_held = self.recipes[worker].is_held
            await self.workers[worker].db.transact(write)
            assert was_held

        self.start(worker, call, fault)

    @invariant()
    def holders_are_few(self):
        holders = {worker for worker, recipe in enumerate(self.recipes) if recipe.is_held}
        assert holders <= self.may_hold
        assert len(holders) <= self.HOLDERS_MAX

    def _serve_waiters(self):
        def idle_holders():
            return [worker for worker in self.may_hold if not self.workers[worker].is_busy]

        def has_ended():
            return not self.may_hold and not any(worker.is_busy for worker in self.workers)

        while not has_ended():
            assert self.run_until(lambda: idle_holders() or has_ended(), 5), (
                "a waiter is not served"
            )
            for worker in idle_holders():
                self.release(worker, fault=None)

    def check_served(self):
        self._serve_waiters()
        self.cluster.pass_time(1.5 * TTL_S)
        assert not self.stored(self.KEYS), "a key stays held"


class LockMachine(SemaphoreMachine):
    """The clocks differ, and some workers may not use `fence:`."""

    PLACES = "waiting:{lock:l}:place:"
    KEYS = "lock:"
    HOLDERS_MAX = 1

    def __init__(self):
        super().__init__()
        self.fence = 0
        self.clock_errors_s = {}

    def make(self, db):
        return recipes.lock(db, "l", ttl=TTL_S)

    @initialize(restricted=st.sampled_from([0, 1, 2]))
    def choose_tokens_and_clocks(self, restricted):
        for worker in self.workers[:restricted]:
            worker.forbidden_prefix = b"fence:"
        loops = [worker.task.get_loop() for worker in self.workers]
        self.clock_errors_s = dict(zip(loops, [0, 0.1, 60], strict=True))

    def wall_clock_ns(self):
        error_s = self.clock_errors_s.get(asyncio.get_running_loop(), 0)
        return super().wall_clock_ns() + int(error_s * 1e9)

    def note_acquired(self, worker):
        super().note_acquired(worker)
        if not self.workers[worker].forbidden_prefix:
            assert self.recipes[worker].fence > self.fence, "a fence has not risen"
            self.fence = self.recipes[worker].fence

    @rule(worker=workers, fault=faults)
    def change(self, worker, fault):
        self.start(worker, partial(self.recipes[worker].change, "other"), fault)
