"""Measure the CPU time of each node, in clusters of several sizes that run side by side.

A round gives a workload to one cluster after the other. The figures that are compared are
therefore seconds apart, and a machine whose speed drifts hardly changes their ratio.
"""

from __future__ import annotations

import time
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import kvstore
from scripts.common.cluster import CLIENT_TIMEOUT_S, new_cluster, running
from scripts.common.loops import run_async
from scripts.common.processes import pid_of
from scripts.growth.workloads import KEYS, store_keys

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from scripts.growth.workloads import Workload

CLIENTS: Final = 64

SETTLE_S: Final = 0.05
"""Time for the third copies to finish their writes, which callers do not wait for."""

IDLE_S: Final = 5.0


@dataclass(frozen=True)
class Sample:
    """The CPU time that each node of a cluster used for one call, on average over a round."""

    workload: str
    nodes_us: list[float]


@dataclass(frozen=True)
class Cluster:
    """The processes of a running cluster, and its connected clients."""

    pids: list[int]
    clients: list[kvstore.AsyncClient]

    def measure(self, workload: Workload) -> Sample:
        """Run a workload once."""
        before_us = [cpu_us(pid) for pid in self.pids]
        run_async(workload.run(self.clients))
        time.sleep(SETTLE_S)
        used_us = [cpu_us(pid) - before for pid, before in zip(self.pids, before_us, strict=True)]
        return Sample(workload.name, [used / workload.calls for used in used_us])


@contextmanager
def loaded_cluster(directory: Path, nodes: int) -> Iterator[Cluster]:
    """Start a cluster, store the keys and connect the clients; stop it at the end."""
    with running(new_cluster(directory, nodes=nodes)) as local, ExitStack() as stack:
        clients = [stack.enter_context(_connected(local.url)) for _ in range(CLIENTS)]
        run_async(store_keys(clients[0]))
        yield Cluster([pid_of(node) for node in local.nodes], clients)


@contextmanager
def _connected(url: str) -> Iterator[kvstore.AsyncClient]:
    client = kvstore.connect_async(url, timeout=CLIENT_TIMEOUT_S)
    try:
        run_async(client.get_many(KEYS[:300]))  # opens a connection to each node
        yield client
    finally:
        run_async(client.close())


def idle_shares(clusters: Sequence[Cluster]) -> list[float]:
    """Return, for each cluster, the share of a core that its average node uses without calls."""
    before_us = [sum(map(cpu_us, cluster.pids)) for cluster in clusters]
    time.sleep(IDLE_S)
    return [
        (sum(map(cpu_us, cluster.pids)) - before) / len(cluster.pids) / (IDLE_S * 1e6)
        for cluster, before in zip(clusters, before_us, strict=True)
    ]


def cpu_us(pid: int) -> float:
    """Return the CPU time of all threads of a process so far.

    psutil counts ticks of 10 ms, and one of 24 nodes uses only a few of them for a workload.
    """
    clock = (~pid << 3) | 2  # Linux's result of clock_getcpuclockid(3), which Python lacks
    return time.clock_gettime_ns(clock) / 1_000
