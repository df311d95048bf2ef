"""Ways to call a store over and over: one call at a time, in tasks, at a fixed rate, or with wrk.

`repeat` and `in_tasks` are *closed loops*: a caller waits for its answer before it calls again, so
a slow store lowers the rate. `at_half_of_peak` is an *open loop*: each call is due at
a fixed time, however long the earlier ones take, and its latency counts from that time. In a closed
loop a pause of the store delays only the calls that are waiting; in an open loop it delays, as in
reality, everybody who calls during the pause.

These functions know nothing about stores: they receive the call as an argument.
"""

import asyncio
import atexit
import shutil
import subprocess
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from functools import cache
from math import ceil
from pathlib import Path
from typing import Any, Final

from tests.bench.common.figures import Timing, calls_needed, timing_of

Call = Callable[[], Awaitable[object]]
CallContext = AbstractAsyncContextManager[Call]
"""Connects a client, and gives the function that makes one call with it."""

TASKS: Final = 64
PEAK_SHARE: Final = 0.5
HANG_S: Final = 30.0
"""So long after its end, a phase that still waits for an answer counts as failed."""
WRK_CONNECTIONS: Final = 32
WRK_KEYS_MAX: Final = 10_000
WRK_MISSING: Final = (
    "http: not measured, because wrk is not installed (the Debian package is called wrk)"
)
WRK_DONE: Final = """
function done(summary, latency, requests)
  local e = summary.errors
  io.write(string.format("\\nFIGURES %d %d %d %d %d\\n", summary.requests, summary.duration,
    latency:percentile(50), latency:percentile(99),
    e.connect + e.read + e.write + e.status + e.timeout))
end
"""


class PhaseFailed(Exception):
    """A phase failed, so its figures would mean nothing."""


def repeat(call: Callable[[], object], seconds: float, keys_per_call: int = 1) -> Timing:
    """Make one call after the other."""
    latencies_s: list[float] = []
    clock = time.perf_counter
    begun = now = clock()
    while now < begun + seconds:
        before = now
        call()
        now = clock()
        latencies_s.append(now - before)
    return timing_of(latencies_s, now - begun, keys_per_call)


def repeat_async(call: Call, seconds: float, keys_per_call: int = 1) -> Timing:
    """Like `repeat`, for a connected client that has no blocking interface."""
    return _run(_closed(call, seconds, tasks=1, keys_per_call=keys_per_call), seconds)


def in_tasks(opened: CallContext, seconds: float, tasks: int = TASKS) -> Timing:
    """Call from many tasks that share one client. Each task makes one call at a time."""

    async def run() -> Timing:
        async with opened as call:
            await _connect(call, tasks)
            return replace(await _closed(call, seconds, tasks), untimed_operations=tasks)

    return _run(run(), seconds)


def at_half_of_peak(opened: CallContext, seconds: float) -> Timing:
    """Measure the highest rate with a closed loop, then the latency at half of this rate.

    The phase takes longer than ``seconds`` if the 99th percentile needs more calls.
    """

    async def run() -> Timing:
        async with opened as call:
            await _connect(call, TASKS)
            peak = await _closed(call, seconds * PEAK_SHARE, TASKS)
            return await _open(call, peak.operations / peak.seconds / 2, seconds)

    return _run(run(), seconds)


def run_async[T](work: Awaitable[T], timeout_s: float | None = None) -> T:
    """Run work on the event loop of all phases, so that connections can stay open between them."""
    return _runner().run(asyncio.wait_for(work, timeout_s))


@cache
def _runner() -> asyncio.Runner:
    runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
    atexit.register(runner.close)
    return runner


def _run(phase: Coroutine[Any, Any, Timing], seconds: float) -> Timing:
    """Run a phase, and end its tasks even if it fails.

    Raises:
        TimeoutError: The client of a store hangs.
    """
    loop = _runner().get_loop()
    earlier = asyncio.all_tasks(loop)  # of clients that stay connected between phases
    try:
        return run_async(phase, seconds + HANG_S)
    finally:
        if left := asyncio.all_tasks(loop) - earlier:
            for task in left:
                task.cancel()
            run_async(asyncio.wait(left))


async def _connect(call: Call, tasks: int) -> None:
    """Make an untimed call for each task, because clients connect on first use."""
    await asyncio.gather(*(call() for _ in range(tasks)))


async def _closed(call: Call, seconds: float, tasks: int, keys_per_call: int = 1) -> Timing:
    latencies_s: list[float] = []
    clock = time.perf_counter

    async def work(end: float) -> None:
        now = clock()
        while now < end or not latencies_s:  # a pause of this process may outlast a short phase
            before = now
            await call()
            now = clock()
            latencies_s.append(now - before)

    begun = clock()
    await asyncio.gather(*(work(begun + seconds) for _ in range(tasks)))
    return timing_of(latencies_s, clock() - begun, keys_per_call)


async def _open(call: Call, per_second: float, seconds: float) -> Timing:
    latencies_s: list[float] = []
    clock = time.perf_counter
    begun = clock()
    calls = max(int(seconds * per_second), calls_needed(99))
    due_times = iter([begun + n / per_second for n in range(calls)])

    async def work() -> None:
        for due in due_times:
            early = due - clock()
            if early > 0:
                await asyncio.sleep(early)
                due = clock()  # the store is not to blame for a late timer
            await call()
            latencies_s.append(clock() - due)

    await asyncio.gather(*(work() for _ in range(TASKS)))
    return timing_of(latencies_s, clock() - begun)


def run_wrk(script: str, url: str, directory: Path, seconds: float) -> Timing:
    """Run wrk with a Lua script that has a function `request`.

    Raises:
        PhaseFailed: wrk or a request failed.
    """
    wrk = shutil.which("wrk")
    if wrk is None:
        raise PhaseFailed(WRK_MISSING)
    file = directory / "requests.lua"
    file.write_text(script + WRK_DONE)
    duration = f"-d{ceil(seconds)}s"  # wrk takes whole seconds only
    command = [wrk, "-t1", f"-c{WRK_CONNECTIONS}", duration, "-s", str(file), url]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return wrk_timing(done.stdout + done.stderr)


def wrk_timing(output: str) -> Timing:
    """Read the line with figures that `WRK_DONE` prints.

    Raises:
        PhaseFailed: There is no such line, or requests failed.
    """
    lines = [line.split()[1:] for line in output.splitlines() if line.startswith("FIGURES ")]
    if not lines:
        raise PhaseFailed(f"wrk printed no figures:\n{output}")
    requests, duration_us, p50_us, p99_us, errors = map(int, lines[0])
    if errors or not requests:
        raise PhaseFailed(f"{errors} of {requests} requests failed:\n{output}")
    return Timing(requests, duration_us / 1e6, p50_us / 1e3, p99_us / 1e3)
