"""Machines with one CPU each: a node's work takes virtual time, in which it receives nothing.

Use ``CalmCluster(slots, CpuMachine)``, and set each machine's `cpu_share` after the set-up.

The work is counted, not timed, so a busy host does not change the result. A profile function
charges for each Python call of the product, and for the simulator's stand-ins for the kernel and
RocksDB. Loops without calls, bytes, TLS and compaction are free, so confirm a gain on real nodes.

The counts depend on the Python version, and on the caches that earlier runs in the same process
have filled. So tests assert wide ratios. cProfile cannot run at the same time.
"""

import gc
import heapq
import os
import sys
from collections import deque
from collections.abc import Iterator
from types import FrameType
from typing import Any

import kvstore
from kvstore.storage.memory import MemoryEngine
from tests.simulation.runtime.disk import DiskCommit
from tests.simulation.runtime.machines import Machine
from tests.simulation.runtime.network import Transport
from tests.simulation.runtime.process_loop import NEVER, Callback, Process

# The prices are fitted to the CPU time of real nodes, on a Xeon with 2 GHz and Python 3.11.
CALL_US = 0.85
FIRST_CALL_US = 5.3
"""A function's first call in an iteration misses the CPU's caches."""
ROW_READ_US = 4.1
STAND_INS_US = {
    Transport.write.__qualname__: 24.0,
    Transport._hand_in.__qualname__: 12.0,
    MemoryEngine.get.__qualname__: ROW_READ_US,
    MemoryEngine.scan.__qualname__: ROW_READ_US,
    MemoryEngine._set.__qualname__: 7.8,
    DiskCommit._begin_sync.__qualname__: 300.0,
}

CALLBACK_S_MIN = 1e-6
"""Time must pass even while free callbacks schedule each other."""

_PRODUCT = kvstore.__path__[0] + os.sep


class CpuMachine(Machine):
    """A machine whose node needs CPU time."""

    cpu_share: float | None = None
    """The node's share of a core, also after a restart. With None, its work is free."""

    def _new_process(self) -> Process:
        process = CpuProcess(self)
        self.clock.cpu_seconds = lambda: process.cpu_seconds
        return process


class CpuProcess(Process):
    """A process that runs one callback at a time, so that input arrives during an iteration."""

    def __init__(self, machine: CpuMachine) -> None:
        super().__init__(machine.universe, machine.network, machine.host)
        self.cpu_seconds = 0.0
        """Time on the CPU, or waiting for it."""
        self._machine = machine
        self._socket_events: deque[Callback] = deque()
        self._callbacks = self._in_order()
        self._called: set[int] = set()
        """The ids of the code objects that this iteration has run."""

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> Callback:
        handle = super().call_soon(callback, *args, context=context)
        if self.alive and not self.in_iteration:
            self._socket_events.append(self._ready.pop())
        return handle

    def kill(self) -> None:
        self._ready += self._socket_events
        self._socket_events.clear()
        super().kill()

    def _in_order(self) -> Iterator[Callback | None]:
        """Yield queued calls and timers, then socket events, as uvloop does; None when idle."""
        while True:
            while self._timers and self._timers[0][0] <= self.universe.now:
                self._ready.append(heapq.heappop(self._timers)[2])
            if not (self._ready or self._socket_events):
                yield None
                continue
            self._called.clear()
            for queue in (self._ready, self._socket_events):
                for _ in range(len(queue)):
                    yield queue.popleft()

    def _iterations(self) -> None:
        """Run the next callback, and wake again when its work is done."""
        now = self.universe.now
        self._due.discard(now)
        if now != self._woken_for or not self.alive or self.paused:
            return
        self._woken_for = NEVER
        if (callback := next(self._callbacks)) is not None:
            self.run_within(lambda: self._run_charged(callback))
            self._free_at = max(self.time(), now + CALLBACK_S_MIN)
            self._wake(self._free_at)
        elif self._timers:
            self._wake(self._timers[0][0])

    def _run_charged(self, callback: Callback) -> None:
        collects_garbage = gc.isenabled()
        gc.disable()  # finalisers would be charged at times that no seed decides
        self.in_iteration = True
        profiler = sys.getprofile()
        # A trace function would be faster, but coverage and debuggers need that hook.
        sys.setprofile(self._charge if self._machine.cpu_share else None)
        try:
            self._run(callback)
        finally:
            sys.setprofile(profiler)
            self.in_iteration = False
            if collects_garbage:
                gc.enable()

    def _charge(self, frame: FrameType, event: str, _: object) -> None:
        if event != "call":
            return
        code = frame.f_code
        if code.co_qualname in STAND_INS_US:
            price_us = STAND_INS_US[code.co_qualname]
        elif code is MemoryEngine.get_many.__code__:
            price_us = ROW_READ_US * len(frame.f_locals["keys"])
        elif code.co_filename.startswith(_PRODUCT):
            price_us = CALL_US if id(code) in self._called else FIRST_CALL_US
            self._called.add(id(code))
        else:
            return
        seconds = price_us / 1e6 / self._machine.cpu_share
        self.cpu_seconds += seconds
        self.block(seconds)
