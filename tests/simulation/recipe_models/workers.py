"""Workers with real clients of a simulated node, whose calls a Hypothesis state machine drives.

A rule starts a call and lets a moment pass. So a call that waits, or whose request is delayed,
overlaps the following rules. Each call can meet one fault, at any of its requests.
"""

import asyncio
import sys
from contextlib import ExitStack
from enum import Enum, auto
from itertools import product
from math import inf
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from kvstore.client import AsyncClient
from kvstore.client.exchange import Broken, NotSent
from kvstore.cluster.operations import Code, Failed, Put
from kvstore.errors import KVError
from kvstore.wire.protocol import Request, Response
from tests.simulation.runtime.calm_cluster import CalmCluster

WORKERS = 3
TTL_S = 1.0
TIMEOUT_S = 0.4
DELAY_S = 0.25
MOMENT_S = 0.03


class Fault(Enum):
    CANCELLED = auto()
    """The caller is cancelled, and its request arrives late."""
    DELAYED = auto()
    REFUSED = auto()
    """The node is overloaded until the client gives up."""
    NOT_SENT = auto()
    """The node is unreachable until the client gives up."""
    UNKNOWN = auto()
    """The same, but the request was executed."""


workers = st.sampled_from(range(WORKERS))
_REQUESTS = [0, 0, 1, 1, 1, 2, 2, *range(8)]
faults = st.sampled_from([None] * 50 + [*product(Fault, _REQUESTS)])
"""A fault, and the number of requests that precede it. Most calls have few requests."""
timeouts = st.sampled_from([None, 0, 0.2])


class Worker:
    """One task that makes one call at a time. It is also the transport of its client."""

    def __init__(self, cluster, number):
        caller = cluster.another_caller(number + 2)
        self._process = caller.process
        self._transport = caller.client._driver.transport
        self.links = self._transport.links
        self.db = AsyncClient(caller.client._core, self, timeout=TIMEOUT_S)
        self.is_busy = False
        self.written = set()
        """The keys that the current call has put."""
        self.abandoned = set()
        """The keys that calls had put when they met an outage, and perhaps could not delete."""
        self.forbidden_prefix = None
        self._fault = None
        self._requests = 0
        self._outage = None
        self._outage_until = -inf
        self._calls = asyncio.Queue()
        self.task = self._process.spawn(self._work())

    def start(self, call, fault):
        self.is_busy = True
        self._fault = fault
        self._requests = 0
        self._calls.put_nowait(call)

    def begin_outage(self, fault, seconds):
        self._outage = fault
        self._outage_until = self._process.time() + seconds

    def heal(self):
        self._fault = None
        self._outage_until = -inf

    async def _work(self):
        while call := await self._calls.get():
            try:
                await call()
            except asyncio.CancelledError:
                self.task.uncancel()
            except KVError:
                pass
            self._fault = None
            self.written = set()
            self.is_busy = False

    async def exchange(self, sends, deadline):
        if not any(isinstance(send.frame, Request) for send in sends):
            return await self._transport.exchange(sends, deadline)
        fault = self._fault[0] if self._fault and self._fault[1] == self._requests else None
        self._requests += 1
        self.written |= {op.key for op in _operations(sends) if type(op) is Put}
        if fault is Fault.CANCELLED:
            self.task.cancel()
        if fault in (Fault.CANCELLED, Fault.DELAYED):
            return await asyncio.shield(self._send_late(sends, deadline))
        if fault is not None:
            self.begin_outage(fault, TIMEOUT_S)
        if fault is Fault.UNKNOWN:
            await self._send(sends, deadline)
            return [Broken("the answer was lost")] * len(sends)
        if self._process.time() >= self._outage_until:
            return await self._send(sends, deadline)
        self.abandoned |= self.written
        await asyncio.sleep(TIMEOUT_S / 4)
        if self._outage is Fault.REFUSED:
            return _refusals(sends, Code.OVERLOADED)
        return [NotSent("no route")] * len(sends)

    async def _send_late(self, sends, deadline):
        await asyncio.sleep(DELAY_S)
        return await self._send(sends, deadline)

    async def _send(self, sends, deadline):
        keys = [getattr(op, "key", b"") for op in _operations(sends)]
        if self.forbidden_prefix and any(key.startswith(self.forbidden_prefix) for key in keys):
            return _refusals(sends, Code.FORBIDDEN)
        return await self._transport.exchange(sends, deadline)


def _operations(sends):
    """A retry is sent together with a query for routes, which has no operations."""
    return [op for send in sends if isinstance(send.frame, Request) for op in send.frame.ops]


def _refusals(sends, code):
    refusal = Failed(code, "refused")
    return [
        Response(send.frame.id, [refusal] * len(send.frame.ops), {})
        if isinstance(send.frame, Request)
        else NotSent("no route")
        for send in sends
    ]


class WorkersMachine(RuleBasedStateMachine):
    """The rules and checks that all recipes share. A subclass adds `PLACES` and `check_served`."""

    def __init__(self):
        super().__init__()
        self.cluster = CalmCluster(slot_count=1, nodes=1)
        self.db = self.cluster.caller.client
        """A client without faults."""
        self.workers = [Worker(self.cluster, number) for number in range(WORKERS)]
        universe = self.cluster.universe
        clock = SimpleNamespace(monotonic=lambda: universe.now, time_ns=self.wall_clock_ns)
        rng = Random(1)
        self._cleanup = ExitStack()
        self._cleanup.enter_context(patch("kvstore.recipes.clock.time", clock))
        self._cleanup.enter_context(patch("kvstore.recipes.aio.lease.time", clock))
        self._cleanup.enter_context(patch("random.SystemRandom", lambda: rng))
        self._cleanup.callback(self._stop_workers)

    def wall_clock_ns(self):
        return int(self.cluster.universe.now * 1e9)

    def start(self, number, call, fault=None):
        """Let a worker make a call, unless it is still in the last one."""
        worker = self.workers[number]
        if not worker.is_busy:
            worker.start(call, fault)
        self.run_until(lambda: not worker.is_busy, MOMENT_S)

    def run_until(self, condition, seconds):
        universe = self.cluster.universe
        is_met = condition() or universe.run(universe.now + seconds, condition)
        for worker in self.workers:
            if worker.task.done():
                worker.task.result()
        return is_met

    def finish_calls(self):
        assert self.run_until(lambda: not any(w.is_busy for w in self.workers), 30), "a call hangs"

    def stored(self, prefix):
        """Return the keys and values below a prefix, at one moment."""
        page = self.cluster.call(self.db.scan_page(prefix))
        return {key: entry.value for key, entry in zip(page.keys, page.entries, strict=True)}

    @rule(seconds=st.sampled_from([0.1, TIMEOUT_S, 1.2 * TTL_S]), cut_off=st.none() | workers)
    def pass_time(self, seconds, cut_off):
        if cut_off is not None:
            self.workers[cut_off].begin_outage(Fault.NOT_SENT, seconds)
        self.run_until(lambda: False, seconds)

    @rule(worker=workers)
    def cancel(self, worker):
        if self.workers[worker].is_busy:
            self.workers[worker].task.cancel()
            self.run_until(lambda: False, MOMENT_S)

    @invariant()
    def only_waiters_and_outages_leave_places(self):
        def allowed():
            return {key for worker in self.workers for key in worker.written | worker.abandoned}

        before = allowed()
        places = {key.encode() for key in self.stored(self.PLACES)}
        assert places <= before | allowed(), "a place was left in the line"

    def teardown(self):
        with self._cleanup:
            for worker in self.workers:
                worker.heal()
            if sys.exception() is None:  # a second failure would hide the first
                self.check_served()
                self.only_waiters_and_outages_leave_places()

    def _stop_workers(self):
        for worker in self.workers:
            worker.task.cancel()
            worker.start(call=None, fault=None)
        universe = self.cluster.universe
        universe.run(universe.now + 5, lambda: all(w.task.done() for w in self.workers))
