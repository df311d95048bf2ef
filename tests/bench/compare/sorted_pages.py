"""The phases that read sorted pages. All stores get the same pattern of access from here.

A store may answer a page faster if it has read the page before. So a phase first reads each page of
its load once, and then repeats random ones until its time is over, unless the load forbids that.
"""

import random
import time
from collections.abc import Awaitable, Callable, Iterator, Sized

from tests.bench.common.figures import Timing, timing_of
from tests.bench.common.loops import HANG_S, run_async
from tests.bench.compare.cases import PAGE_KEYS, prefix_of
from tests.bench.compare.store import Load, Phase


def pages_phase(read: Callable[[str, str, int], Sized]) -> Phase:
    """Make the phase for a blocking ``read(prefix, start, limit)``, which returns the rows."""

    def phase(load: Load, seconds: float) -> Timing:
        latencies_s = []
        for start in _starts(load, seconds):
            begun = time.perf_counter()
            rows = read(prefix_of(start), start, PAGE_KEYS)
            latencies_s.append(time.perf_counter() - begun)
            assert len(rows) == PAGE_KEYS
        return timing_of(latencies_s, sum(latencies_s), PAGE_KEYS)

    return phase


def async_pages_phase(read: Callable[[str, str, int], Awaitable[Sized]]) -> Phase:
    """Like `pages_phase`, for a connected client that has no blocking interface."""

    async def phase(load: Load, seconds: float) -> Timing:
        latencies_s = []
        for start in _starts(load, seconds):
            begun = time.perf_counter()
            rows = await read(prefix_of(start), start, PAGE_KEYS)
            latencies_s.append(time.perf_counter() - begun)
            assert len(rows) == PAGE_KEYS
        return timing_of(latencies_s, sum(latencies_s), PAGE_KEYS)

    return lambda load, seconds: run_async(phase(load, seconds), seconds + HANG_S)


def _starts(load: Load, seconds: float) -> Iterator[str]:
    """Yield the first key of each page to read."""
    end = time.perf_counter() + seconds
    yield from load.page_starts
    while not load.pages_once and time.perf_counter() < end:
        yield random.choice(load.page_starts)
