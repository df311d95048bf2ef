"""Wait for the background work of stores, measure it, or cause it."""

import os
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from tests.bench.common.figures import MIB, cpu_s
from tests.bench.compare.store import Load, Phase, Store

IDLE_LOOK_S: Final = 0.05
IDLE_CPUS_MAX: Final = 0.5
"""A compaction uses a whole CPU. The heartbeats of all idle stores together use much less."""

LARGE_PUTS_BYTES_MAX: Final = 128 * MIB
"""Twice the amount after which RocksDB compacts. etcd does not compact by itself."""
LARGE_PUTS_STEP_S: Final = 0.02


def wait_until_idle(limit_s: float) -> float:
    """Wait until the machine is idle or the time is over, and return the seconds waited."""
    begun = time.monotonic()
    while time.monotonic() - begun < limit_s:
        os.sync()
        if _busy_cpus() < IDLE_CPUS_MAX:
            break
    return time.monotonic() - begun


def _busy_cpus() -> float:
    """Measure how many CPUs work or wait for a disk, including child processes and the kernel."""
    idle_before_s, begun = psutil.cpu_times().idle, time.monotonic()
    time.sleep(IDLE_LOOK_S)
    idle_cpus = (psutil.cpu_times().idle - idle_before_s) / (time.monotonic() - begun)
    return (psutil.cpu_count() or 1) - idle_cpus


def servers_cpu_s(stores: Iterable[Store]) -> float:
    """Return the CPU time that the servers of these stores have used so far."""
    total_s = 0.0
    for store in stores:
        for pid in store.pids:
            with suppress(psutil.NoSuchProcess):  # the phases of that store report its failure
                total_s += cpu_s(pid)
    return total_s


def cause_compaction(store: Store, put: Phase, large: Load) -> None:
    """Put large values until the store begins a compaction, or until the limit is reached."""
    written_bytes = 0
    while written_bytes < LARGE_PUTS_BYTES_MAX and not is_compacting(store):
        written_bytes += put(large, LARGE_PUTS_STEP_S).operations * len(large.value)


def is_compacting(store: Store) -> bool:
    """Whether a compaction thread of RocksDB runs, or a child process with a similar job."""
    for pid in store.pids:
        for thread in Path(f"/proc/{pid}/task").glob("*/stat"):
            with suppress(OSError):  # the thread has ended
                if "(rocksdb:low) R" in thread.read_text():
                    return True
    return has_temporary_child(store)


def has_temporary_child(store: Store) -> bool:
    """Whether a server has started a process, as for Redis's log rewrite or PostgreSQL's vacuum."""
    pids = set(store.pids)
    others = [process for process in psutil.process_iter(["ppid"]) if process.pid not in pids]
    return any(process.info["ppid"] in pids for process in others)
