"""Measure what clients notice while nodes join and leave: `make bench NAME=membership`.

A cluster of three node processes holds keys and serves a steady load of reads and writes.
Operations start at a fixed rate, and each is timed from the moment when it was due, so a pause of
the cluster counts in full. A fourth and a fifth node join, and both leave again. The row of each
change has its duration, the copied data and the latencies during the change; the row above them has
the latencies of the quiet time before.

Then the load ends, and moves are measured at full speed (`scripts.faults.moves`). All nodes and the
load share one machine, so separate machines will be faster.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

import click

from kvstore.cli.membership import send_change
from kvstore.cluster.topology.changes import Pace
from scripts.common.cluster import new_cluster, running
from scripts.common.machine import examine
from scripts.common.page import page_option, with_figures
from scripts.common.runner import dir_option, measuring
from scripts.faults.load import Load
from scripts.faults.moves import (
    MIB,
    add,
    copied,
    limit_line,
    measure_limit,
    remove,
    run_speeds,
    speed_table,
    wait_arrived,
)
from scripts.faults.recovery import fill

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from kvstore.cli.local.local_cluster import LocalCluster
    from scripts.faults.pauses import Observation

VALUE_BYTES: Final = 100
SETTLE_S: Final = 3.0
JOINING: Final = 5
"""Nodes that join in the course of the benchmark, each with ports of its own."""


LEGEND: Final = (
    "Latencies are in milliseconds, from the time when an operation was due. Copied is what all\n"
    "primaries together sent to new members. Planned is what `rebalance --plan` predicted, at the\n"
    "configured rate. A node that starts loads its libraries, which takes CPU time from the\n"
    "other nodes here."
)


@dataclass(frozen=True)
class Row:
    """The figures of one change or quiet time."""

    what: str
    seconds: float
    copied_mib: float
    gets: Observation
    puts: Observation


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--keys", type=click.IntRange(1_000, 10_000_000), default=200_000, show_default=True)
@click.option("--load", type=float, default=200.0, show_default=True, help="Operations per second.")
@click.option(
    "--rate", type=int, help="Most bytes/s that a node sends; 0: no limit.  [default: 32 MiB]"
)
@click.option(
    "--quiet", type=float, default=10.0, show_default=True, help="Length of a quiet time."
)
@page_option
@dir_option
def bench(
    keys: int,
    load: float,
    rate: int | None,
    quiet: float,
    page: Path | None,
    parent: Path,
) -> None:
    """Measure 3 -> 4 -> 5 -> 4 -> 3 nodes under load, then moves at full speed, on this machine."""
    with measuring(parent) as directory:
        machine = examine(directory)
        limit = measure_limit(directory)
        setting = f"{keys:,} keys of {VALUE_BYTES} bytes, {load:g} operations/s in the first table"
        conditions = [*machine.lines(), limit_line(limit), f"cluster      {setting}"]
        click.echo("\n".join(conditions))
        with running(new_cluster(directory / "nodes", more=JOINING)) as cluster:
            rows = run(cluster, keys, load, rate, quiet)
            speeds = run_speeds(cluster)
    figures = ["", load_table(rows), "", speed_table(speeds, limit), "", LEGEND]
    click.echo("\n".join(figures))
    if page is not None:
        page.write_text(with_figures(page.read_text(), "figures", "\n".join(conditions + figures)))


def run(cluster: LocalCluster, keys: int, load: float, rate: int | None, quiet: float) -> list[Row]:
    """Make all changes under load, one after the other."""
    url = cluster.url
    fill(cluster, keys)
    if rate is not None:
        asyncio.run(send_change(url, Pace(copy_bytes_per_s=rate), 10))

    def wait_quiet() -> float:
        time.sleep(quiet)
        return time.monotonic()

    with Load(url, small=True, per_second=load) as steady:
        measure = partial(measure_change, cluster, steady)
        time.sleep(SETTLE_S)
        rows = [measure("quiet, 3 nodes", wait_quiet)]
        for name in ("n4", "n5"):
            rows.append(measure(f"{name} starts", partial(add, cluster)))
            rows.append(measure(f"{name} joins", partial(wait_arrived, cluster, cluster.nodes[-1])))
            time.sleep(SETTLE_S)
        for name in ("n5", "n4"):
            rows.append(measure(f"{name} leaves", partial(remove, cluster, name)))
            time.sleep(SETTLE_S)
        rows.append(measure("quiet, 3 nodes", wait_quiet))
    return rows


def measure_change(
    cluster: LocalCluster, steady: Load, what: str, change: Callable[[], float]
) -> Row:
    """Make a change; return what the load measured and how much was copied meanwhile.

    ``change`` returns the time of its end.
    """
    before = copied(cluster)
    begin = time.monotonic()
    end = change()
    gets, puts = (steady.observe(begin, end, reads=reads) for reads in (True, False))
    row = Row(what, end - begin, (copied(cluster) - before) / MIB, gets, puts)
    click.echo(f"{what}: {row.seconds:.1f} s, {row.copied_mib:.0f} MiB", err=True)
    return row


def load_table(rows: list[Row]) -> str:
    """Format the rows in Markdown, with each p99 as a multiple of that in the quiet time."""
    lines = [
        "| under load | s | copied MiB | operations | failed | get p50 | p99 | of quiet | put p50 "
        "| p99 | of quiet | longest ms |",
        "| --- " * 12 + "|",
    ]
    quiet = rows[0]
    for row in rows:
        gets, puts = row.gets, row.puts
        lines.append(
            f"| {row.what} | {row.seconds:.1f} | {row.copied_mib:.1f} | {gets.calls + puts.calls} "
            f"| {puts.errors} | {_latencies(gets, quiet.gets)} | {_latencies(puts, quiet.puts)} "
            f"| {max(gets.longest_ms, puts.longest_ms):.1f} |"
        )
    return "\n".join(lines)


def _latencies(now: Observation, quiet: Observation) -> str:
    times = f"{now.p99_ms / quiet.p99_ms:.1f}x" if quiet.p99_ms else ""
    return f"{now.p50_ms:.1f} | {now.p99_ms:.1f} | {times}"


if __name__ == "__main__":
    bench()
