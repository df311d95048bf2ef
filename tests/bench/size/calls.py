"""The keys and calls that all parts measure, without an ordered index and with one."""

import logging
import random
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Final

import click
import psutil

import kvstore
from kvstore.node import indexer
from tests.bench.common.figures import MIB, percentile
from tests.bench.compare.embedded_stores import Embedded
from tests.support.processes import wait_for_compactions

Figures = dict[str, float]
"""Results by the labels of their rows."""

VALUE_BYTES: Final = 32
BATCH_KEYS: Final = 10_000
PAGE_KEYS: Final = 20
WARM_UP_KEYS: Final = 200_000
"""This many random gets fill the block cache, if the store is large enough."""
ROUNDS: Final = 5
ROUND_PAGES: Final = 60
"""Few enough that all rounds do not start the index. A node counts a page of 256 slots twice."""
POLL_S: Final = 0.5
BUILD_KEYS_PER_S_MIN: Final = 2_000
"""A slower build of the index counts as stuck, once it has had `BUILD_S_MIN`."""
BUILD_S_MIN: Final = 120

assert 2 * ROUNDS * ROUND_PAGES < indexer.PAGES_TO_START


class OfClient(Embedded):
    """A client, with the interface of the embedded stores."""

    def __init__(self, db: kvstore.Client) -> None:
        self.get = db.get
        self.put = db.put
        self.get_many = db.get_many
        self.put_many = db.put_many
        self.sorted_page = lambda start, limit: [*db.scan(ordered=True, start=start, limit=limit)]


class IndexLog(logging.Handler):
    """Notices that an embedded store of this process has built its index. Only its log says so."""

    def __init__(self) -> None:
        super().__init__()
        self._is_ready = False
        logger = logging.getLogger(indexer.__name__)
        logger.setLevel(logging.INFO)
        logger.addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        """Look at one line of the log."""
        self._is_ready |= "the ordered index is ready" in record.getMessage()

    def is_ready(self) -> bool:
        """Return whether an index was built since this object was created."""
        return self._is_ready


def key_of(number: int) -> str:
    """Return the key with this number. Keys sort like their numbers."""
    return f"user:{number:09}"


def rounded(figure: float) -> str:
    """Format a figure as a whole number, or with two digits if it is small."""
    return f"{figure:,.0f}" if figure >= 10 else f"{round(figure, 3):.2g}"


def batch_at(first: int, keys: int) -> dict[str, bytes]:
    """Return the batch that begins with key number ``first``, in a store of ``keys`` keys."""
    numbers = range(first, min(first + BATCH_KEYS, keys))
    return {key_of(number): random.randbytes(VALUE_BYTES) for number in numbers}


def measure_calls(store: Embedded, pid: int, keys: int) -> Figures:
    """Measure gets, sorted pages and puts of a loaded store that runs in the process ``pid``."""
    for _ in range(min(keys, WARM_UP_KEYS) // 1_000):
        store.get_many(_random_keys(keys, 1_000))

    def put(key: str) -> None:
        store.put(key, random.randbytes(VALUE_BYTES))

    return {
        **_rounds("get", store.get, 5_000, pid, keys),
        **_rounds("sorted page", _page_of(store), ROUND_PAGES, pid, keys),
        **_rounds("put", put, 500, pid, keys),
    }


def measure_index(store: Embedded, pid: int, keys: int, is_ready: Callable[[], bool]) -> Figures:
    """Start the index by reading pages, wait without calls until it is built, and measure it."""
    page = _page_of(store)
    begun = time.perf_counter()  # these pages count too, because the build begins among them
    for key in _random_keys(keys, indexer.PAGES_TO_START):
        page(key)
    limit_s = max(BUILD_S_MIN, keys / BUILD_KEYS_PER_S_MIN)
    while not is_ready():
        if time.perf_counter() - begun > limit_s:
            raise click.ClickException(f"the ordered index was not built in {limit_s:,.0f} s")
        time.sleep(POLL_S)
    figures = {"index, build s": time.perf_counter() - begun}
    wait_for_compactions(pid)
    return figures | _rounds("indexed page", page, 500, pid, keys)


def memory_of(pid: int) -> Figures:
    """Return the present and the largest resident memory of a process."""
    peak_kib = Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]
    return {
        "memory, MiB": psutil.Process(pid).memory_info().rss / MIB,
        "peak memory, MiB": int(peak_kib) / 1_024,
    }


def _page_of(store: Embedded) -> Callable[[str], object]:
    sorted_page = store.sorted_page
    assert sorted_page is not None
    return lambda key: sorted_page(key, PAGE_KEYS)


def _random_keys(keys: int, count: int) -> list[str]:
    return [key_of(random.randrange(keys)) for _ in range(count)]


def _rounds(name: str, call: Callable[[str], object], count: int, pid: int, keys: int) -> Figures:
    rounds = [_round(call, _random_keys(keys, count), pid) for _ in range(ROUNDS)]
    return {f"{name}, {unit}": median(each[unit] for each in rounds) for unit in rounds[0]}


def _round(call: Callable[[str], object], keys: list[str], pid: int) -> Figures:
    process = psutil.Process(pid)
    cpu_clock = (~pid << 3) | 2  # what clock_getcpuclockid(3) returns; psutil counts in 10 ms
    before_s = time.clock_gettime(cpu_clock)
    before_bytes = process.io_counters().read_chars
    latencies_s = []
    for key in keys:
        begun = time.perf_counter()
        call(key)
        latencies_s.append(time.perf_counter() - begun)
    return {
        "CPU µs": 1e6 * (time.clock_gettime(cpu_clock) - before_s) / len(keys),
        "p99 ms": 1_000 * percentile(sorted(latencies_s), 99),
        "KiB read": (process.io_counters().read_chars - before_bytes) / len(keys) / 1_024,
    }
