"""Measure one store with a given number of keys."""

from __future__ import annotations

import multiprocessing
import os
import random
import signal
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Final

import psutil

import kvstore
from kvstore.cli.local.local_cluster import program
from scripts.common.cluster import READY_TIMEOUT_S, new_cluster, running
from scripts.common.figures import MIB, cpu_s, percentile
from scripts.common.processes import pid_of, wait_for_compactions
from scripts.compare.embedded_stores import Embedded, Ringkv, Sqlite

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from multiprocessing.connection import Connection

Figures = dict[str, float]
"""Results by the labels of their rows."""

VALUE_BYTES: Final = 32
BATCH_KEYS: Final = 10_000
PAGE_KEYS: Final = 20
WARM_UP_KEYS: Final = 200_000
"""This many random gets fill the block cache, if the store is large enough."""
ROUNDS: Final = 5
TIMEOUT_S: Final = 300
COMMAND_ATTEMPTS: Final = 20
UNAVAILABLE_STATUS: Final = 3


class Remote(Embedded):
    """A client of a node, with the interface of the embedded stores."""

    def __init__(self, db: kvstore.Client) -> None:
        self.get = db.get
        self.put = db.put
        self.get_many = db.get_many
        self.put_many = db.put_many
        self.sorted_page = lambda start, limit: [*db.scan(ordered=True, start=start, limit=limit)]


def key_of(number: int) -> str:
    """Return the key with this number. Keys sort like their numbers."""
    return f"user:{number:09}"


def rounded(figure: float) -> str:
    """Format a figure as a whole number, or with two digits if it is small."""
    return f"{figure:,.0f}" if figure >= 10 else f"{round(figure, 3):.2g}"


def measure_node(directory: Path, keys: int) -> Figures:
    """Load a node, call it, kill it, back it up, and let a second node copy all its keys."""
    with running(new_cluster(directory / "nodes", nodes=1, more=1)) as cluster:
        node = cluster.nodes[0]
        with kvstore.connect(node.url, timeout=TIMEOUT_S) as db:
            figures = _load_and_call(Remote(db), pid_of(node), node.directory, keys)
        node.signal(signal.SIGKILL)
        node.stop()
        with _timed(figures, "start after `kill -9`"):
            cluster.start_node(node)
            cluster.wait_ready(READY_TIMEOUT_S)
        wait_for_compactions(pid_of(node))
        with _timed(figures, "backup"):
            _run("backup", str(directory / "backup"), url=node.url)
        _run("rebalance", "--rate", "0", url=node.url)
        with _timed(figures, "join"):
            cluster.add_node()
            cluster.wait_ready(TIMEOUT_S)
            _run("rebalance", "--copies", "2", "--wait", url=node.url)
    return figures


def measure_embedded(directory: Path, keys: int, *, is_sqlite: bool = False) -> Figures:
    """Load and call a store in a process of its own, kill that process, and open the store."""
    kind = Sqlite if is_sqlite else Ringkv
    figures: Figures = {}
    spawn = multiprocessing.get_context("spawn")
    for work in (_first_run, _second_run):
        ours, theirs = spawn.Pipe()
        process = spawn.Process(target=work, args=(kind, directory, keys, theirs))
        process.start()
        theirs.close()
        try:
            figures |= ours.recv()
        finally:
            process.kill()
            process.join()
    return figures


def _first_run(kind: type[Ringkv | Sqlite], directory: Path, keys: int, to: Connection) -> None:
    store = kind(str(directory / "store"), "disk")
    to.send(_load_and_call(store, os.getpid(), directory, keys))
    to.recv()  # keeps the store open until the kill


def _second_run(kind: type[Ringkv | Sqlite], directory: Path, keys: int, to: Connection) -> None:
    figures: Figures = {}
    with _timed(figures, "start after `kill -9`"):
        store = kind(str(directory / "store"), "disk")
        assert store.get(key_of(keys - 1)) is not None
    to.send(figures)
    to.recv()


def _load_and_call(store: Embedded, pid: int, directory: Path, keys: int) -> Figures:
    """Measure a store that runs in the process ``pid``."""
    before_s = cpu_s(pid)
    for first in range(0, keys, BATCH_KEYS):
        numbers = range(first, min(first + BATCH_KEYS, keys))
        store.put_many({key_of(number): random.randbytes(VALUE_BYTES) for number in numbers})
    wait_for_compactions(pid)
    figures = {
        "load, CPU µs a key": 1e6 * (cpu_s(pid) - before_s) / keys,
        "files, MiB": sum(file.stat().st_size for file in directory.rglob("*")) / MIB,
    }
    for _ in range(min(keys, WARM_UP_KEYS) // 1_000):
        store.get_many(_random_keys(keys, 1_000))
    sorted_page = store.sorted_page
    assert sorted_page is not None
    calls: list[tuple[str, int, Callable[[str], object]]] = [
        ("get", 5_000, store.get),
        ("sorted page", 100, lambda key: sorted_page(key, PAGE_KEYS)),
        ("put", 500, lambda key: store.put(key, random.randbytes(VALUE_BYTES))),
    ]
    for name, count, call in calls:
        rounds = [_round(call, _random_keys(keys, count), pid) for _ in range(ROUNDS)]
        figures |= {f"{name}, {unit}": median(r[unit] for r in rounds) for unit in rounds[0]}
    figures["memory, MiB"] = psutil.Process(pid).memory_info().rss / MIB
    peak_kib = Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]
    figures["peak memory, MiB"] = int(peak_kib) / 1_024
    figures["load average"] = os.getloadavg()[0]
    return figures


def _random_keys(keys: int, count: int) -> list[str]:
    return [key_of(random.randrange(keys)) for _ in range(count)]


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


@contextmanager
def _timed(figures: Figures, name: str) -> Iterator[None]:
    """Record the duration of a block, and the CPU time of this process and its children in it."""

    def total_cpu_s() -> float:
        return cpu_s(os.getpid(), *(child.pid for child in psutil.Process().children()))

    before_s = total_cpu_s()
    begun = time.perf_counter()
    yield
    figures[f"{name}, s"] = time.perf_counter() - begun
    figures[f"{name}, CPU s"] = total_cpu_s() - before_s


def _run(*words: str, url: str) -> None:
    command = [*program(), *words, "--url", url, "--timeout", f"{TIMEOUT_S}s"]
    # On a busy machine, a node that copies without a rate limit can be too slow to connect to.
    for attempts_left in reversed(range(COMMAND_ATTEMPTS)):
        finished = subprocess.run(command, check=False, stdout=subprocess.DEVNULL)
        if finished.returncode != UNAVAILABLE_STATUS or not attempts_left:
            finished.check_returncode()
            return
