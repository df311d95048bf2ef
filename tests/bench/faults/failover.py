"""Measure what clients notice when a node dies, freezes or returns: `make bench NAME=failover`.

Clusters of three node processes run under the load of `tests.bench.faults.load`, which writes
to all slots all the time. Each fault hits each node in turn. `docs/benchmarks/faults.md` explains
the tables. The nodes are stopped whatever happens.
"""

import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import click
from rich.console import Console

from kvstore.cli.local.local_cluster import LocalCluster
from tests.bench.common.page import page_option, publish
from tests.bench.common.page import table as markdown_table
from tests.bench.common.runner import dir_option, measuring
from tests.bench.faults import large_slot
from tests.bench.faults.load import Load
from tests.bench.faults.recovery import Return, fill, keys_of_few_slots, missed, serves_after_s
from tests.bench.faults.scenarios import Rows, freeze, kill, rolling_restart, table, wait_back
from tests.support import secure_cluster
from tests.support.local_clusters import NODES, new_cluster, stop

PARTS: Final = ("faults", "recovery", "large-slot")
MIB: Final = 1_048_576


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--runs", type=click.IntRange(1, 30), default=3, show_default=True)
@click.option(
    "--only",
    "parts",
    type=click.Choice(PARTS),
    multiple=True,
    help="Run only this part; repeatable.",
)
@click.option(
    "--keys",
    type=click.IntRange(1_000, 10_000_000),
    default=1_000_000,
    show_default=True,
    help="Number of stored keys for the timed restarts.",
)
@click.option(
    "--slot-mb",
    type=click.IntRange(200, 100_000),
    default=1_000,
    show_default=True,
    help="Size of the large slot, which is also measured at a tenth of this.",
)
@click.option("--tls", is_flag=True, help="Give the nodes certificates.")
@dir_option
@page_option
def bench(
    runs: int,
    parts: tuple[str, ...],
    keys: int,
    slot_mb: int,
    tls: bool,
    parent: Path | None,
    page: Path | None,
) -> None:
    """Measure failover on this machine, with three nodes."""
    chosen = [part for part in PARTS if not parts or part in parts]
    with measuring(parent) as directory:
        settings = f"{NODES} nodes, {'with' if tls else 'without'} TLS."
        if "faults" in chosen:
            publish(page, "failover", faults(directory / "faults", runs, tls=tls), settings)
        if "recovery" in chosen:
            publish(None, "recovery", recovery(directory / "recovery", keys, tls=tls), settings)
        if "large-slot" in chosen:
            publish(page, "large-slot", full_copies(directory, slot_mb))


def faults(directory: Path, runs: int, *, tls: bool) -> str:
    """Kill and freeze each node in turn under load, and restart all of them one by one."""
    rows = Rows()
    with Console(stderr=True).status("faults"), balanced(new_cluster(directory), tls=tls) as found:
        with Load(found.url) as load:
            time.sleep(1.0)
            for run in range(runs):
                node = found.nodes[run % NODES]
                kill(found, node, load, rows)
                freeze(found, node, load, rows)
                if run % NODES == 0:
                    rolling_restart(found, load, rows)
        return checked_report(load, rows)


def checked_report(load: Load, rows: Rows) -> str:
    """Read all writes back, and return the figures of the faults.

    Raises:
        click.ClickException: A write was lost, or a call failed.
    """
    lost = load.lost()
    report = f"{load.summary(lost)}\n\n{table(rows)}"
    if lost or load.errors:
        raise click.ClickException(
            f"one faulty node must lose no write and fail no call:\n{report}"
        )
    return report


def recovery(directory: Path, keys: int, *, tls: bool) -> str:
    """Time restarts with many keys, and the return of a node that has missed writes."""
    with (
        Console(stderr=True).status(f"storing {keys:,} keys"),
        # A return ends when the nodes stop sending, which they never do while they scrub.
        balanced(new_cluster(directory, "--scrub-bytes-per-s", "0"), tls=tls) as cluster,
    ):
        fill(cluster, keys)
        wait_back(cluster)
        starts = []
        for node in cluster.nodes:
            starts.append(serves_after_s(cluster, node))
            wait_back(cluster)
        returns = [
            missed(cluster, cluster.nodes[2], name, some)
            for name, some in (
                ("within the key log", (f"key:{n * 7 % keys:07d}" for n in range(100_000))),
                ("beyond it", keys_of_few_slots(100_000, 50, 40)),
            )
        ]
    restart = (
        f"restart after kill -9 with {keys:,} keys, until the node serves: "
        f"{statistics.median(starts):.2f} s (worst {max(starts):.2f})"
    )
    return "\n".join([restart, *map(describe_return, returns)])


def full_copies(directory: Path, slot_mb: int) -> str:
    """Time full copies of one large slot, always without TLS."""
    lines = []
    cluster = new_cluster(directory / "large-slot", *large_slot.SETTINGS)
    for line in large_slot.measure(cluster, (slot_mb // 10, slot_mb)):
        click.echo("; ".join(line), err=True)
        lines.append(line)
    return markdown_table(large_slot.HEADINGS, lines)


def describe_return(one: Return) -> str:
    """Describe a node's return in one line."""
    return (
        f"return after missing {one.writes:,} writes ({one.name}): missed "
        f"{one.missed_bytes / MIB:.1f} MiB, sent {one.sent_bytes / MIB:.1f} MiB "
        f"({one.sent_bytes / one.missed_bytes:.2f} x) in {one.seconds:.1f} s; "
        f"the node has {one.rss_mib:.0f} MiB"
    )


@contextmanager
def balanced(cluster: LocalCluster, *, tls: bool = False) -> Iterator[LocalCluster]:
    """Run a cluster, of which each node leads its share of the slots at the beginning."""
    try:
        secure_cluster.start(cluster, tls=tls)
        wait_back(cluster)
        yield cluster
    finally:
        stop(cluster)


if __name__ == "__main__":
    bench()
