"""Faults for a cluster under load, and the table of what the load measured.

A scenario breaks one node, waits, and lets the node return. That makes two rows: one for the fault,
and one for the return, which ends when all slots are back on their nodes. `Rows` collects the
figures of several runs.
"""

import signal
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import psutil

from kvstore.cli.local.local_cluster import LocalCluster, LocalNode
from kvstore.errors import Unavailable
from tests.bench.common import page
from tests.bench.faults.load import Load
from tests.bench.faults.pauses import Observation

WATCHED_S: Final = 3.0
"""How long the load is observed after a fault. All effects should be over by then."""

QUIET_S: Final = 2.0
"""The quiet time before each fault; its figures show what is normal."""

AFTER_S: Final = 1.0
BACK_TIMEOUT_S: Final = 120.0
POLL_S: Final = 0.5
BALANCED: Final = 0.9
"""A node counts as recovered when it leads this share of an equal part of the slots."""


@dataclass
class Rows:
    """The observations of all runs by row, in the order of the table."""

    observations: dict[str, list[Observation]] = field(default_factory=dict)

    def add(self, name: str, observation: Observation) -> None:
        """Add the observation of one run."""
        self.observations.setdefault(name, []).append(observation)


def kill(cluster: LocalCluster, node: LocalNode, load: Load, rows: Rows) -> None:
    """Kill a node, then start it again."""
    name = "kill -9"
    begin = fault(load, rows, name, lambda: node.signal(signal.SIGKILL))
    come_back(cluster, load, rows, f"return after {name}", begin, lambda: restart(cluster, node))


def freeze(cluster: LocalCluster, node: LocalNode, load: Load, rows: Rows) -> None:
    """Freeze a node with SIGSTOP, then continue it with SIGCONT."""
    name = "freeze"
    begin = fault(load, rows, name, lambda: node.signal(signal.SIGSTOP))
    assert node.process is not None
    status = psutil.Process(node.process.pid).status()
    assert status == psutil.STATUS_STOPPED, f"{node.name} is {status}, not frozen"
    thaw = lambda: node.signal(signal.SIGCONT)  # noqa: E731
    come_back(cluster, load, rows, f"return after {name}", begin, thaw)


def rolling_restart(cluster: LocalCluster, load: Load, rows: Rows) -> None:
    """Restart one node after the other, each when the last one has recovered."""
    time.sleep(QUIET_S)
    begin = time.monotonic()
    for node in cluster.nodes:
        node.signal(signal.SIGTERM)
        restart(cluster, node)
        wait_back(cluster)
    time.sleep(AFTER_S)
    rows.add("rolling restart of all three", load.observe(begin, time.monotonic()))


def fault(load: Load, rows: Rows, name: str, cause: Callable[[], None]) -> float:
    """Cause a fault, observe the load, and return the time of the fault."""
    time.sleep(QUIET_S)
    begin = time.monotonic()
    rows.add("nothing", load.observe(begin - QUIET_S, begin))
    cause()
    time.sleep(WATCHED_S)
    rows.add(name, load.observe(begin, begin + WATCHED_S))
    return begin


def come_back(
    cluster: LocalCluster,
    load: Load,
    rows: Rows,
    name: str,
    since: float,
    heal: Callable[[], None],
) -> None:
    """End the fault, and wait until all slots are back on their nodes."""
    begin = time.monotonic()
    assert begin - since >= WATCHED_S
    heal()
    wait_back(cluster)
    time.sleep(AFTER_S)
    rows.add(name, load.observe(begin, time.monotonic()))


def restart(cluster: LocalCluster, node: LocalNode) -> None:
    """Start a node again once its process has ended."""
    assert node.process is not None
    node.process.wait(BACK_TIMEOUT_S)
    cluster.start_node(node)


def wait_back(cluster: LocalCluster) -> None:
    """Wait until every node reports that all nodes are alive and lead their share of the slots.

    Raises:
        Unavailable: This takes more than two minutes.
    """
    deadline = time.monotonic() + BACK_TIMEOUT_S
    while not all(is_balanced(node) for node in cluster.nodes):
        if time.monotonic() > deadline:
            raise Unavailable(f"not all slots are back after {BACK_TIMEOUT_S:g} s")
        time.sleep(POLL_S)


def is_balanced(viewer: LocalNode) -> bool:
    """Whether this node sees all nodes as alive, with about equally many slots each."""
    document = viewer.fetch("/v1/cluster")
    if document is None or not document["nodes"]:
        return False
    led = [member["slots_led"] for member in document["nodes"]]
    alive = all(member["state"] == "alive" for member in document["nodes"])
    return alive and min(led) >= BALANCED * sum(led) / len(led) > 0


HEADINGS: Final = [
    "fault", "runs", "gap, ms", "worst gap", "longest write, ms", "worst write", "slot gap, ms",
    "errors",
]  # fmt: skip


def table(rows: Rows) -> str:
    """Format the medians of the runs, with the worst run beside them."""
    lines = []
    for name, runs in rows.observations.items():
        gaps, longest = [run.gap_ms for run in runs], [run.longest_ms for run in runs]
        lines.append(
            [
                name,
                str(len(runs)),
                f"{statistics.median(gaps):,.0f}",
                f"{max(gaps):,.0f}",
                f"{statistics.median(longest):,.0f}",
                f"{max(longest):,.0f}",
                f"{statistics.median([run.slot_gap_ms for run in runs]):,.0f}",
                str(sum(run.errors for run in runs)),
            ]
        )
    return page.table(HEADINGS, lines)
