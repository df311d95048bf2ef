"""Measure how fast slots move at full speed, whether the plan was right, and a lost disk.

The cluster has no other load and no configured rate, so the machine is the limit. For comparison,
one process copies from one RocksDB to another in the same run. The rows are like those of the
cluster: a record and its key-log entry, of which only the record counts as copied.
"""

from __future__ import annotations

import asyncio
import signal
import time
from dataclasses import dataclass
from random import randbytes
from typing import TYPE_CHECKING, Final

import click

from kvstore.cli.membership import ask_plan, send_change
from kvstore.cluster.replication.key_log import LogEntry, encode_entry
from kvstore.cluster.topology.changes import Leave, Pace, Replicate
from kvstore.storage.engine import Table
from kvstore.storage.rocksdb import RocksEngine

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from kvstore.cli.local.local_cluster import LocalCluster, LocalNode
    from kvstore.node.views.operator_status import OperatorChange, PlanStatus

MIB: Final = 1_048_576
STILL_S: Final = 2.0
"""A change is done when no slot has moved for this time, which is not part of its duration."""

STILL_CHECKS: Final = 4
"""... and for this number of checks, because one check can take seconds on a busy machine."""

RAW_RECORDS: Final = 100_000
RECORD_BYTES: Final = 126
PAGE_RECORDS: Final = 1_000
PACED_S: Final = 20.0
TIMEOUT_S: Final = 60.0


@dataclass(frozen=True)
class Speed:
    """One change without load. ``planned_...`` is what `--plan` predicted, if it was asked."""

    what: str
    seconds: float
    copied_mib: float
    planned_mib: float | None = None
    planned_seconds: float | None = None

    @property
    def mib_per_s(self) -> float:
        """Copied MiB per second, of all nodes together."""
        return self.copied_mib / self.seconds if self.seconds else 0.0


def limit_line(limit_mib_per_s: float) -> str:
    """Describe the limit in one line."""
    return (
        f"limit        RocksDB to RocksDB {limit_mib_per_s:,.0f} MiB/s in records of "
        f"{RECORD_BYTES} bytes with their key-log entries"
    )


def measure_limit(directory: Path) -> float:
    """Copy records from one engine to another with a sync at the end; return their MiB/s."""
    source = RocksEngine(directory / "limit-a")
    target = RocksEngine(directory / "limit-b")
    try:
        for begin in range(0, RAW_RECORDS, PAGE_RECORDS):
            batch = source.batch()
            for number in range(begin, begin + PAGE_RECORDS):
                key = number.to_bytes(8, "big")
                batch.put(Table.RECORDS, key, randbytes(RECORD_BYTES - len(key)))
                batch.put(Table.LOG, key, encode_entry(LogEntry(1, 1, 2**62, number, [key])))
            source.write(batch)
        source.sync()
        begun, after, moved = time.monotonic(), b"", 0
        while records := source.scan(Table.RECORDS, after, b"\xff", limit=PAGE_RECORDS):
            batch = target.batch()
            batch.change(Table.RECORDS, records)
            batch.change(Table.LOG, source.scan(Table.LOG, after, b"\xff", limit=PAGE_RECORDS))
            target.write(batch)
            moved += sum(len(key) + len(record) for key, record in records)
            after = records[-1][0] + b"\0"
        target.sync()
        return moved / MIB / (time.monotonic() - begun)
    finally:
        source.close()
        target.close()


# -- changes --------------------------------------------------------------------------------------


def url_of(cluster: LocalCluster) -> str:
    """Return a URL with the first three nodes, which never leave."""
    return "kv://" + ",".join(node.address for node in cluster.nodes[:3])


def set_rate(cluster: LocalCluster, bytes_per_s: int) -> None:
    """Set how many bytes per second each node may send; 0 is no limit."""
    change(cluster, Pace(copy_bytes_per_s=bytes_per_s))


def change(cluster: LocalCluster, wanted: OperatorChange) -> int:
    """Change the topology and return its epoch."""
    return asyncio.run(send_change(url_of(cluster), wanted, TIMEOUT_S)).epoch


def plan(cluster: LocalCluster, wanted: OperatorChange) -> PlanStatus:
    """Ask what a change would move."""
    return asyncio.run(ask_plan(url_of(cluster), wanted, TIMEOUT_S))


_copied: dict[tuple[str, int], int] = {}
"""Copied bytes by node and process. They are kept here because a node that has left or was killed
cannot report them any more."""


def copied(cluster: LocalCluster) -> int:
    """Return the bytes that all nodes, also earlier ones, have sent to new members of slots."""
    for node in cluster.nodes:
        moves = node.fetch("/v1/cluster/moves")
        if moves is not None and node.process is not None:
            _copied[node.name, node.process.pid] = moves["copied_bytes_total"]
    return sum(_copied.values())


def wait_moved(cluster: LocalCluster, epoch: int = 0) -> float:
    """Wait until every node reports that no slot moves, and return the time when that began.

    ``epoch`` is that of the change. Reports from before it do not count.
    """
    still_since, checks = time.monotonic(), 0
    while checks < STILL_CHECKS or time.monotonic() - still_since < STILL_S:
        checks += 1
        if not _is_still(cluster, epoch):
            still_since, checks = time.monotonic(), 0
        copied(cluster)
        time.sleep(0.25)
    return still_since


def _is_still(cluster: LocalCluster, epoch: int) -> bool:
    topology = cluster.nodes[0].fetch("/v1/cluster/topology")
    if topology is None or topology["epoch"] < epoch:  # busy, or does not know the change yet
        return False
    members = {node["name"] for node in topology["nodes"]}
    reports = [node.fetch("/v1/cluster/moves") for node in cluster.nodes if node.name in members]
    return all(
        document is not None
        and document["epoch"] == topology["epoch"]
        and document["placed"]
        and not document["slots"]
        for document in reports
    )


Span = tuple[float, float]
"""Begin and end of the moves, without the time in which a process starts or ends."""


def join(cluster: LocalCluster) -> Span:
    """Add a node, and wait until all its slots have arrived."""
    return add(cluster), wait_arrived(cluster, cluster.nodes[-1])


def add(cluster: LocalCluster) -> float:
    """Add a node, and wait until it serves."""
    _wait_for(cluster.add_node())
    return time.monotonic()


def _wait_for(node: LocalNode) -> None:
    while node.fetch("/health/ready") is None:
        time.sleep(0.02)


def wait_arrived(cluster: LocalCluster, node: LocalNode) -> float:
    """Wait until a new node has received all its slots."""
    while (topology := node.fetch("/v1/cluster/topology")) is None:
        time.sleep(0.05)
    return wait_moved(cluster, topology["epoch"])


def remove(cluster: LocalCluster, *names: str) -> float:
    """Let nodes leave, and wait until they have left and no slot moves."""
    for name in names:
        change(cluster, Leave(name))
    return wait_removed(cluster, *names)


def wait_removed(cluster: LocalCluster, *names: str) -> float:
    """Wait until these leaving nodes have left and no slot moves."""
    first = cluster.nodes[0]
    while True:
        topology = first.fetch("/v1/cluster/topology")  # None if the node is too busy to answer
        if topology is not None and not any(n["name"] in names for n in topology["nodes"]):
            return wait_moved(cluster, topology["epoch"])
        copied(cluster)
        time.sleep(0.1)


def drain(cluster: LocalCluster, *names: str) -> Span:
    """Let nodes leave, time the moves of their slots, and wait until the nodes have left."""
    begun = time.monotonic()
    until = wait_moved(cluster, max([change(cluster, Leave(name)) for name in names]))
    wait_removed(cluster, *names)
    return begun, until


def replicate(cluster: LocalCluster, copies: int) -> Span:
    """Change the number of copies, and wait until every slot has them."""
    return time.monotonic(), wait_moved(cluster, change(cluster, Replicate(copies)))


def replace_lost(cluster: LocalCluster, lost: LocalNode) -> Span:
    """Kill a node and replace it with an empty one; wait until every slot has all its copies."""
    lost.signal(signal.SIGKILL)
    assert lost.process is not None
    lost.process.wait()
    lost.directory = lost.directory.with_name(f"{lost.directory.name}-new")
    lost.start(["--join", cluster.nodes[0].address, "--replace", lost.name], [])
    _wait_for(lost)
    return time.monotonic(), wait_arrived(cluster, lost)


def run_speeds(cluster: LocalCluster) -> list[Speed]:
    """Measure 3 -> 4 -> 5 -> 3 nodes, a lost disk, and a change at a limited rate with its plan."""
    set_rate(cluster, 0)
    names = [f"n{len(cluster.nodes) + more}" for more in (1, 2)]
    rows = [
        measured(cluster, "3 to 4 nodes", lambda: join(cluster)),
        measured(cluster, "4 to 5 nodes", lambda: join(cluster)),
    ]
    rows.append(measured(cluster, "5 to 3 nodes", lambda: drain(cluster, *names)))
    lost = cluster.nodes[1]
    rows.append(measured(cluster, "kill -9 and a new disk", lambda: replace_lost(cluster, lost)))
    replicate(cluster, 1)
    least = plan(cluster, Replicate(3))
    set_rate(cluster, max(int(least.copies_bytes / 3 / PACED_S), 65_536))
    predicted = plan(cluster, Replicate(3))
    rows.append(
        measured(
            cluster, "1 to 3 copies, at a rate", lambda: replicate(cluster, 3), predicted=predicted
        )
    )
    set_rate(cluster, 0)
    return rows


def measured(
    cluster: LocalCluster,
    what: str,
    change_and_wait: Callable[[], Span],
    predicted: PlanStatus | None = None,
) -> Speed:
    """Time a change."""
    before = copied(cluster)
    begin, end = change_and_wait()
    row = Speed(
        what,
        end - begin,
        (copied(cluster) - before) / MIB,
        None if predicted is None else predicted.copies_bytes / MIB,
        None if predicted is None else predicted.seconds,
    )
    click.echo(f"{what}: {row.seconds:.1f} s, {row.copied_mib:.0f} MiB", err=True)
    return row


def speed_table(rows: list[Speed], limit_mib_per_s: float) -> str:
    """Format the speeds in Markdown, also as a share of the speed from RocksDB to RocksDB."""
    lines = [
        "| without load | s | copied MiB | MiB/s | of store to store | planned MiB | planned s |",
        "| --- " * 7 + "|",
    ]
    for row in rows:
        planned = [
            "" if figure is None else f"{figure:.1f}"
            for figure in (row.planned_mib, row.planned_seconds)
        ]
        lines.append(
            f"| {row.what} | {row.seconds:.1f} | {row.copied_mib:.1f} | {row.mib_per_s:.1f} "
            f"| {row.mib_per_s / limit_mib_per_s:.0%} | {planned[0]} | {planned[1]} |"
        )
    return "\n".join(lines)
