"""Measure one very large embedded store, whose calls have the default timeout."""

import multiprocessing
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Final

import click

import kvstore
from kvstore.errors import DeadlineExceeded, OutcomeUnknown, Overloaded, PartialFailure, Unavailable
from tests.bench.common.figures import MIB, cpu_s
from tests.bench.size.calls import (
    BATCH_KEYS,
    Figures,
    IndexLog,
    OfClient,
    batch_at,
    key_of,
    measure_calls,
    measure_index,
    memory_of,
)
from tests.support.processes import wait_for_compactions

PUT_INTERVAL_S: Final = 0.1
PROGRESS_KEYS: Final = 5_000_000
FAILURES_IN_A_ROW_MAX: Final = 100
_TIMEOUTS: Final = (DeadlineExceeded, OutcomeUnknown, Overloaded, PartialFailure, Unavailable)


class Writes:
    """The duration of each write, and the number that failed."""

    def __init__(self) -> None:
        self.durations_s: list[float] = []
        self.failed = 0

    def run(self, write: Callable[[], object]) -> None:
        """Call ``write`` until it succeeds."""
        for _ in range(FAILURES_IN_A_ROW_MAX):
            begun = time.perf_counter()
            try:
                write()
            except _TIMEOUTS as error:
                self.failed += 1
                click.echo(error, err=True)
            else:
                return
            finally:
                self.durations_s.append(time.perf_counter() - begun)
        raise click.ClickException(f"a write has failed {FAILURES_IN_A_ROW_MAX} times")

    def figures(self, name: str) -> Figures:
        """Return the rows of the table for these writes."""
        return {
            f"{name}, median ms": 1_000 * median(self.durations_s),
            f"{name}, longest ms": 1_000 * max(self.durations_s),
            f"{name}, timeouts": self.failed,
        }


def measure_large(directory: Path, keys: int) -> Figures:
    """Load and call a store in a process of its own, so that its memory is that of this size."""
    spawn = multiprocessing.get_context("spawn")
    ours, theirs = spawn.Pipe()
    process = spawn.Process(target=_measure, args=(directory / "store", keys, theirs))
    process.start()
    theirs.close()
    try:
        figures: Figures = ours.recv()
    finally:
        process.kill()
        process.join()
    return figures


def _measure(path: Path, keys: int, to: Connection) -> None:
    pid = os.getpid()
    with kvstore.open(path) as db:
        figures = _load(db, keys)
    begun = time.perf_counter()
    with kvstore.open(path) as db:
        assert db.get(key_of(keys - 1)) is not None
        figures["open, s"] = time.perf_counter() - begun
        wait_for_compactions(pid)
        figures |= measure_calls(OfClient(db), pid, keys)
        figures |= memory_of(pid)
    figures["files, MiB"] = _files_mib(path)
    click.echo(f"without the index: {figures}", err=True)  # in case the long build is interrupted
    with kvstore.open(path) as db:
        figures |= measure_index(OfClient(db), pid, keys, IndexLog().is_ready)
    figures["index, MiB"] = _files_mib(path) - figures["files, MiB"]
    figures["load average"] = os.getloadavg()[0]
    to.send(figures)


def _load(db: kvstore.Client, keys: int) -> Figures:
    """Load the keys in batches, while another thread makes single puts."""
    batches = Writes()
    puts = Writes()
    is_loaded = threading.Event()

    def put_until_loaded() -> None:
        while not puts.durations_s or not is_loaded.wait(PUT_INTERVAL_S):
            puts.run(partial(db.put, "other", 1))

    before_s = cpu_s(os.getpid())
    begun = time.perf_counter()
    with ThreadPoolExecutor(1) as executor:
        putting = executor.submit(put_until_loaded)
        try:
            for first in range(0, keys, BATCH_KEYS):
                if first and not first % PROGRESS_KEYS:
                    click.echo(f"{first:,} keys in {time.perf_counter() - begun:,.0f} s", err=True)
                batches.run(partial(db.put_many, batch_at(first, keys)))
        finally:
            is_loaded.set()
        putting.result()
    load_s = time.perf_counter() - begun
    wait_for_compactions(os.getpid())
    return {
        "load, keys a second": keys / load_s,
        "load, CPU µs a key": 1e6 * (cpu_s(os.getpid()) - before_s) / keys,
        **batches.figures("batch"),
        **puts.figures("put beside the load"),
    }


def _files_mib(path: Path) -> float:
    """Return the size of a closed store, which has no write-ahead log left."""
    return sum(file.stat().st_size for file in path.rglob("*")) / MIB
