"""Measure one store with a given number of keys."""

import multiprocessing
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

import psutil

import kvstore
from kvstore.cli.local.local_cluster import LocalNode, program
from tests.bench.common.figures import MIB, cpu_s
from tests.bench.compare.embedded_stores import Embedded, Ringkv, Sqlite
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
from tests.support.local_clusters import READY_TIMEOUT_S, new_cluster, running
from tests.support.processes import pid_of, wait_for_compactions

TIMEOUT_S: Final = 300
COMMAND_ATTEMPTS: Final = 20
UNAVAILABLE_STATUS: Final = 3


def measure_node(directory: Path, keys: int) -> Figures:
    """Load a node, call it, kill it, back it up, and let a second node copy all its keys."""
    with running(new_cluster(directory / "nodes", nodes=1, more=1)) as cluster:
        node = cluster.nodes[0]
        with kvstore.connect(node.url, timeout=TIMEOUT_S) as db:
            store = OfClient(db)
            figures = _load_and_call(store, pid_of(node), node.directory, keys)
            figures |= measure_index(store, pid_of(node), keys, partial(_has_index, node))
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


def _has_index(node: LocalNode) -> bool:
    status = node.fetch("/v1/cluster/node")
    return status is not None and status["ordered_index"] == "ready"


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
    figures = _load_and_call(store, os.getpid(), directory, keys)
    if kind is Ringkv:
        figures |= measure_index(store, os.getpid(), keys, IndexLog().is_ready)
    to.send(figures)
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
        store.put_many(batch_at(first, keys))
    wait_for_compactions(pid)
    figures = {
        "load, CPU µs a key": 1e6 * (cpu_s(pid) - before_s) / keys,
        "files, MiB": sum(file.stat().st_size for file in directory.rglob("*")) / MIB,
    }
    figures |= measure_calls(store, pid, keys)
    figures |= memory_of(pid)
    figures["load average"] = os.getloadavg()[0]
    return figures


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
