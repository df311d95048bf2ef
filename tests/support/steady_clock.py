"""Clocks that leave out the time in which the process does not run, for tests with threads.

Virtual time (`virtual_time`) reaches only the thread of one event loop. The blocking client, the
embedded store and the recipes use several threads. For them, the clocks of the module `time` run at
real speed, but only while a background thread keeps ticking. A pause of the process, or a long wait
for a CPU, counts as one short step. So a timeout of 0.3 s lasts for at least 30 passes of the
scheduler, however busy the machine is.

The kernel, uvloop and child processes keep the real time. A wait in the kernel may thus end before
its deadline, and the product then waits again. `datetime.now` and `time.perf_counter` stay real.

A conftest or a test file imports the fixture `steady_clock`, which then applies to all its tests.
"""

import threading
import time
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress

import pytest

from kvstore.system import clock as system_clock
from tests.support.clocks import replaced_clocks

TICK_S = 0.005

STEP_NS_MAX = 10_000_000
"""The most that the clocks advance between two ticks."""

_real_monotonic_ns = time.monotonic_ns
_real_result = Future.result


class SteadyClock:
    """Replaces the clocks of all threads within a ``with`` block."""

    def __init__(self):
        self._patches = ExitStack()
        self._state = {}
        self._is_stopped = False
        self._ending = threading.Event()
        self._ticker = threading.Thread(target=self._tick, name="steady clock", daemon=True)

    def __enter__(self):
        self._patches.enter_context(replaced_clocks(self._steady))
        self._patches.enter_context(pytest.MonkeyPatch.context()).setattr(Future, "result", _result)
        self._ticker.start()
        return self

    def __exit__(self, *exception):
        self._ending.set()
        self._ticker.join()
        self._patches.close()

    @contextmanager
    def stopped(self):
        """Let at most one step pass within the block."""
        self._is_stopped = True
        try:
            yield
        finally:
            self._is_stopped = False

    def _last_tick(self):
        """Return the real time of the last tick, and the time left out before it.

        The first caller starts the clock, in one atomic step. An earlier start could set the time
        back for a store that outlives its test, whose thread reads the real clock until then.
        """
        return self._state.setdefault("tick", (_real_monotonic_ns(), 0))

    def _steady(self, real_ns):
        offset_ns = 0 if real_ns is _real_monotonic_ns else real_ns() - _real_monotonic_ns()

        def read_ns():
            ticked_ns, left_out_ns = self._last_tick()
            return min(_real_monotonic_ns(), ticked_ns + STEP_NS_MAX) - left_out_ns + offset_ns

        return read_ns

    def _tick(self):
        while not self._ending.wait(TICK_S):
            if not self._is_stopped:
                ticked_ns, left_out_ns = self._last_tick()
                now_ns = _real_monotonic_ns()
                left_out_ns += max(0, now_ns - ticked_ns - STEP_NS_MAX)
                self._state["tick"] = now_ns, left_out_ns


def _result(future, timeout=None):
    """`Future.result` with its timeout on the steady clock. The embedded store waits only once."""
    if timeout is None:
        return _real_result(future)
    deadline = system_clock.monotonic() + timeout
    while not future.done() and (left_s := deadline - system_clock.monotonic()) > 0:
        with suppress(TimeoutError):
            future.exception(left_s)
    return _real_result(future, 0)


@pytest.fixture(autouse=True)
def steady_clock(request):
    """The `SteadyClock` of the test; None if the test has virtual time instead."""
    if request.node.get_closest_marker("virtual_time"):
        yield None
        return
    with SteadyClock() as clock:
        yield clock
