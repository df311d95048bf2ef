"""Very many keys: import them, measure the memory, kill all processes, start again, read, and scan.

Each store does this once, alone, from an empty directory and with its own import command. Every key
has a different value, because equal values would compress well and flatter the figures.
"""

import random
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import psutil

from tests.bench.common.figures import MIB, Timing
from tests.bench.compare.cases import CASES, SEED, make_load
from tests.bench.compare.imports import values
from tests.bench.compare.processes import stopping
from tests.bench.compare.store import BULK_PREFIX, BulkStore, Load
from tests.support.local_clusters import NODES

READ_KEYS_MAX: Final = 1_000_000
FEW_KEYS: Final = 100_000


@dataclass(frozen=True)
class BulkRow:
    """The figures of one store."""

    entrant: str
    keys: int
    load_s: float
    rss_mib: float
    """Memory of all processes after the import, divided by the number of nodes."""
    restart_s: float
    get_few: Timing
    get_all: Timing
    scan_s: float


def run_bulk(store: BulkStore, keys: int, seconds: float, say: Callable[[str], None]) -> BulkRow:
    """Measure one store, and stop it whatever happens.

    Raises:
        PhaseFailed: The import failed.
    """
    few = make_load(CASES["get"], min(keys, FEW_KEYS))
    names = [f"{BULK_PREFIX}{number:08}" for number in range(keys)]
    some = random.Random(SEED).sample(names, min(keys, READ_KEYS_MAX))
    with stopping(store):
        say(f"{store.name}: starts, for {keys:,} keys")
        store.start()
        store.fill(few)
        get_few = reading(store, few, seconds)
        store.prepare_import(zip(names, values(), strict=False))
        del names
        say(f"{store.name}: loads {keys:,} keys")
        load_s = timed(store.load_prepared)
        rss_mib = sum(psutil.Process(pid).memory_info().rss for pid in store.pids) / MIB / NODES
        say(f"{store.name}: restarts with {keys:,} keys")
        store.kill()
        restart_s = timed(store.start) + timed(lambda: reading(store, Load(some, some, b""), 0))
        get_all = reading(store, Load(some, some, b""), seconds)
        say(f"{store.name}: scans {keys:,} keys")
        begun = time.perf_counter()
        found = store.scan()
        scan_s = time.perf_counter() - begun
    assert found == keys, f"{store.name}: a scan found {found:,} of {keys:,} keys"
    return BulkRow(
        store.entrants[0].name, keys, load_s, rss_mib, restart_s, get_few, get_all, scan_s
    )


def reading(store: BulkStore, load: Load, seconds: float) -> Timing:
    """Run the phase `get` of the store's first entrant, with at least one call."""
    return store.entrants[0].phases["get"](load, max(seconds, 1e-3))


def timed(what: Callable[[], object]) -> float:
    """Call the function and return how many seconds it took."""
    begun = time.perf_counter()
    what()
    return time.perf_counter() - begun
