"""The command of the growth benchmark."""

from __future__ import annotations

import os
from contextlib import ExitStack
from typing import TYPE_CHECKING

import click

from kvstore.system.resources import raise_open_files
from scripts.common.page import page_option, publish
from scripts.common.runner import dir_option, measuring
from scripts.growth.report import BUSIEST, TOTAL, cost_table, draw
from scripts.growth.rounds import Sample, idle_shares, loaded_cluster
from scripts.growth.workloads import WORKLOADS

if TYPE_CHECKING:
    from pathlib import Path


@click.command()
@click.option(
    "--nodes",
    type=click.IntRange(3),
    multiple=True,
    default=(3, 6, 12, 24),
    show_default=True,
    help="Size of a cluster. Repeat it for each cluster.",
)
@click.option("--rounds", type=click.IntRange(1), default=5, show_default=True)
@dir_option
@page_option
def main(nodes: tuple[int, ...], rounds: int, parent: Path | None, page: Path | None) -> None:
    """Measure the nodes' CPU time for the same calls in clusters of several sizes."""
    load_average = os.getloadavg()[0]
    raise_open_files()  # each client connects to each node
    samples: list[Sample] = []
    with measuring(parent) as directory, ExitStack() as stack:
        clusters = []
        for size in sorted(set(nodes)):
            click.echo(f"starting {size} nodes", err=True)
            clusters.append(stack.enter_context(loaded_cluster(directory / str(size), size)))
        idle = idle_shares(clusters)
        for workload in WORKLOADS:
            click.echo(workload.name, err=True)
            for _ in range(rounds):
                samples += [cluster.measure(workload) for cluster in clusters]
                clusters.reverse()  # so that no cluster always follows the same one
    settings = (
        f"The benchmark could use {len(os.sched_getaffinity(0))} of them, and the load average "
        f"before it was {load_average:.1f}. Median and range of {rounds} rounds. Before them, an "
        f"idle node used {100 * min(idle):.1f} to {100 * max(idle):.1f} % of a core."
    )
    tables = "\n".join(cost_table(samples, cost) for cost in (BUSIEST, TOTAL))
    publish(page, "growth", tables, settings)
    if page is not None:
        draw(samples, page.with_suffix(".svg"))


if __name__ == "__main__":
    main()
