"""Run the cases of the overload benchmark, with the last release and this one in turn.

Each run has a new cluster, whose nodes and clients are of the same release. A starved node either
keeps up or collapses, so those figures are medians of several runs.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import click

from scripts.build_gets import compile_gets
from scripts.common.cluster import new_cluster, running
from scripts.common.earlier_release import (
    CHECKOUT,
    LAST_RELEASE,
    number_of,
    running_from,
    source_of,
)
from scripts.common.page import page_option, publish, table
from scripts.common.processes import pid_of
from scripts.common.runner import measuring
from scripts.faults import slow_disk
from scripts.overload import callers
from scripts.overload.starvation import starved

SYNC_S: Final = 0.2
RESTART_AFTER_S: Final = 3.0


class Case(NamedTuple):
    """One row of a table. `callers.main` explains the workload and its amount."""

    load: str
    nodes: int
    workload: str
    amount: int
    restarts: bool = False


class Part(NamedTuple):
    """One table. Its nodes either lack CPU time, or have slow disks."""

    cases: list[Case]
    starves: bool
    runs: int


def _steady(nodes: int, *rates: int) -> list[Case]:
    return [Case(f"{rate:,} puts a second", nodes, "steady tasks", rate) for rate in rates]


_BURSTS: Final = [
    Case("20,000 tasks", 1, "tasks", 20_000),
    Case("20,000 tasks, restart", 3, "tasks", 20_000, restarts=True),
    Case("20,000 tasks of four clients", 1, "tasks of four clients", 20_000),
    Case("20,000 puts of 768 threads, restart", 1, "threads", 20_000, restarts=True),
    Case("6 `put_many` beside HTTP", 1, "put_many", 6),
    Case("6 `put_many` beside HTTP, restart", 3, "put_many", 6, restarts=True),
]
_THREADS: Final = [Case("768 threads", nodes, "steady threads", 768) for nodes in (1, 3)]

PARTS: Final = {
    "bursts": Part(_BURSTS, starves=False, runs=1),
    "slow-disk": Part(_steady(1, 3_000, 8_000), starves=False, runs=1),
    "one-node": Part(_steady(1, 1_000, 2_000, 5_000), starves=True, runs=5),
    "three-nodes": Part(_steady(3, 1_000), starves=True, runs=5),
    "batches": Part([Case("200 batches a second", 1, "steady batches", 200)], starves=True, runs=5),
    "threads": Part(_THREADS, starves=True, runs=1),
}


def run_case(case: Case, source: Path, parent: Path, *, starves: bool) -> callers.Figures:
    """Run a case once, with the release in the folder `source`."""
    nodes_core, clients_core, *_ = sorted(os.sched_getaffinity(0))
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(dir=parent))
        cluster = new_cluster(Path(directory), nodes=case.nodes)
        for node in cluster.nodes:
            node.prefix = running_from(source)
        stack.enter_context(running(cluster))
        first = cluster.nodes[0]
        command = [*running_from(source), sys.executable, callers.__file__, case.workload]
        command += [str(case.amount), cluster.url, f"{first.host}:{first.http_port}"]
        clients = stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        )
        stack.callback(clients.kill)
        assert clients.stdin is not None
        assert clients.stdout is not None
        if not clients.stdout.readline():
            raise click.ClickException(f"the clients of {case.load!r} could not connect")
        pids = [pid_of(node) for node in cluster.nodes]
        if starves:
            os.sched_setaffinity(clients.pid, {clients_core})
            stack.enter_context(starved(pids, nodes_core))
        else:
            stack.enter_context(slow_disk.slow_disk(pids, SYNC_S))
        clients.stdin.write(b"start\n")
        if case.restarts:
            time.sleep(RESTART_AFTER_S)
            first.signal(signal.SIGKILL)
            first.stop()
            cluster.start_node(first)
        figures: callers.Figures = json.load(clients.stdout)
        return figures


def _cell(runs: list[callers.Figures], name: str) -> str:
    values = [run[name] for run in runs]
    spread = f" ({min(values):,.0f} to {max(values):,.0f})" if min(values) < max(values) else ""
    return f"{median(values):,.0f}{spread}"


def _compare(part: Part, sources: dict[str, Path], directory: Path) -> str:
    """Run the cases of a part, and return its table."""
    lines = []
    figures: callers.Figures = {}
    for case in part.cases:
        results: dict[str, list[callers.Figures]] = {release: [] for release in sources}
        for _ in range(part.runs):
            for release, source in sources.items():
                figures = run_case(case, source, directory, starves=part.starves)
                results[release].append(figures)
                shown = "; ".join(f"{name}: {value:,.1f}" for name, value in figures.items())
                click.echo(f"{case.load}, {release}: {shown}", err=True)
        for release, runs in results.items():
            cells = [_cell(runs, name) for name in figures]
            lines.append([case.load, str(case.nodes), release, *cells])
    return table(["load", "nodes", "release", *figures], lines)


@click.command()
@click.option("--part", "names", type=click.Choice(list(PARTS)), multiple=True, default=list(PARTS))
@click.option("--only", default="", help="A regular expression that selects loads. Writes no page.")
@click.option("--runs", type=click.IntRange(1), help="Runs of each case.  [default: 1 or 5]")
@page_option
def main(names: tuple[str, ...], only: str, runs: int | None, page: Path | None) -> None:
    """Compare bursts and lasting overloads with the last release. Takes about 25 minutes."""
    if not slow_disk.is_available() or len(os.sched_getaffinity(0)) < 2:
        raise click.ClickException("this needs Linux, two cores, root and strace")
    with measuring() as directory:
        source = source_of(LAST_RELEASE, directory / "source")
        compile_gets(source)
        sources = {number_of(source): source, "this one": CHECKOUT}
        for name in names:
            cases = [case for case in PARTS[name].cases if re.search(only, case.load)]
            part = PARTS[name]._replace(cases=cases, runs=runs or PARTS[name].runs)
            if cases:
                settings = f"Median and range of {part.runs} runs." if part.runs > 1 else "One run."
                publish(None if only else page, name, _compare(part, sources, directory), settings)


if __name__ == "__main__":
    main()
