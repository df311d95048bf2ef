"""Measure real nodes in slow motion (`slow_motion.c`), so that each seems to have its own core.

All clusters run at the same time, so the machine's noise affects them alike. The clients need the
slow clock too, so they run in a child process that has loaded the library.
"""

import asyncio
import gc
import os
import signal
import struct
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, contextmanager
from dataclasses import dataclass
from itertools import cycle, islice
from math import ceil
from pathlib import Path
from typing import Final

import click
import uvloop

import kvstore
from kvstore.cli.local.local_cluster import LocalCluster
from kvstore.system.resources import raise_open_files
from tests.bench.growth.children import run_children, serve_as_child
from tests.bench.growth.workloads import (
    CLIENTS_PER_NODE,
    WITH_INDEX,
    WITHOUT_INDEX,
    Load,
    Plan,
    Sample,
    Workload,
    check_total,
    connect_to_all,
    starts_index,
    store_keys,
)
from tests.bench.speed.indexing import NO_INDEX, make_index_ready
from tests.support.local_clusters import CLIENT_TIMEOUT_S, exit_on_signals, new_cluster, running
from tests.support.processes import cpu_us, pid_of

CONTROL: Final = struct.Struct("qq")
"""`control` in `slow_motion.c`."""

CORES_FOR_NODES: Final = 0.4
"""What all nodes get together. The clients share one core, and must not limit the throughput."""


def slowdown(plan: Plan) -> int:
    """Return the factor by which nodes and clocks are slowed."""
    return ceil(sum(plan.sizes) / CORES_FOR_NODES)


def measure_real(plan: Plan, directory: Path) -> list[Sample]:
    """Return the samples of all clusters, in the order of their rounds."""
    library = directory / "slow_motion.so"
    source = Path(__file__).with_name("slow_motion.c")
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    control = directory / "slow_motion"
    control.write_bytes(CONTROL.pack(0, 0))
    return run_children(__name__, [plan], LD_PRELOAD=str(library), SLOW_MOTION=str(control))


@dataclass(frozen=True)
class _Cluster:
    """The processes of a running cluster, and its connected clients."""

    pids: list[int]
    clients: list[kvstore.AsyncClient]

    async def measure(self, workload: Workload, window_s: float, seed: int) -> Sample:
        load = Load(workload, len(self.pids), time.monotonic, window_s, seed)
        async with asyncio.TaskGroup() as callers:
            for number, client in enumerate(islice(cycle(self.clients), load.callers)):
                callers.create_task(load.keep_calling(client, number))
            await asyncio.sleep(load.begin - time.monotonic())
            before_s = self._cpu_s()
            await asyncio.sleep(load.end - time.monotonic())
            after_s = self._cpu_s()
        return load.sample(before_s, after_s)

    def _cpu_s(self) -> list[float]:
        return [cpu_us(pid) / 1e6 for pid in self.pids]


async def _connect(local: LocalCluster, stack: AsyncExitStack) -> _Cluster:
    nodes = len(local.nodes)
    clients = [
        await stack.enter_async_context(kvstore.connect_async(local.url, timeout=CLIENT_TIMEOUT_S))
        for _ in range(CLIENTS_PER_NODE * nodes)
    ]
    await store_keys(clients[0])
    for client in clients:
        await connect_to_all(client, nodes)
    return _Cluster([pid_of(node) for node in local.nodes], clients)


@contextmanager
def _slow_motion(control: Path, factor: int) -> Iterator[None]:
    with control.open("r+b", buffering=0) as file:
        os.pwrite(file.fileno(), CONTROL.pack(factor, time.monotonic_ns()), 0)
        try:
            yield
        finally:
            os.pwrite(file.fileno(), bytes(8), 0)


async def _run_rounds(
    plan: Plan, workloads: Sequence[Workload], started: list[LocalCluster], control: Path
) -> list[Sample]:
    task = asyncio.current_task()
    assert task is not None
    # uvloop would swallow an exit that a signal raises inside a callback.
    task.get_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    samples: list[Sample] = []
    async with AsyncExitStack() as stack:
        clusters = [await _connect(local, stack) for local in started]
        gc.freeze()
        with _slow_motion(control, slowdown(plan)):
            for seed in range(plan.rounds):
                for workload in workloads:
                    click.echo(f"real nodes, round {seed + 1}: {workload.name}", err=True)
                    samples += await asyncio.gather(
                        *(cluster.measure(workload, plan.window_s, seed) for cluster in clusters)
                    )
            for cluster in clusters:
                await check_total(cluster.clients[0])
    return samples


def _measure(plan: Plan) -> list[Sample]:
    control = Path(os.environ["SLOW_MOTION"])
    raise_open_files()  # each client connects to each node
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))  # a send does not yield the CPU
    # The index needs new clusters: a build in slow motion takes too long, and leaving slow motion
    # makes the nodes' clocks jump.
    samples = _on_new_clusters(plan, control, with_index=False)
    return samples + _on_new_clusters(plan, control, with_index=True)


def _on_new_clusters(plan: Plan, control: Path, *, with_index: bool) -> list[Sample]:
    workloads = WITH_INDEX if with_index else WITHOUT_INDEX
    exit_on_signals()  # again for each run, because a closed event loop resets its handlers
    with ExitStack() as stack:
        started = []
        for size in plan.sizes:
            click.echo(f"starting {size} nodes", err=True)
            directory = control.with_name(f"{size}-pages" if with_index else str(size))
            is_indexed = with_index and starts_index(size)
            local = new_cluster(directory, *([] if is_indexed else [NO_INDEX]), nodes=size)
            for node in local.nodes:
                node.variables["SLOW_MOTION_NODE"] = "1"
                node.prefix += [sys.executable, "-P", str(Path(__file__).with_name("slow_node.py"))]
            started.append(stack.enter_context(running(local)))
            if is_indexed:
                make_index_ready(local)
        try:
            return uvloop.run(_run_rounds(plan, workloads, started, control))
        except asyncio.CancelledError:
            sys.exit(128 + signal.SIGTERM)


if __name__ == "__main__":
    serve_as_child(_measure)
