"""The command of the growth benchmark."""

from pathlib import Path
from typing import Final

import click

from tests.bench.common.page import in_build, page_option, publish
from tests.bench.common.runner import dir_option, measuring
from tests.bench.growth.real import measure_real, slowdown
from tests.bench.growth.report import REAL, SIMULATED, draw, growth_table
from tests.bench.growth.simulated import measure_simulated
from tests.bench.growth.workloads import Plan

REAL_NODES_MAX: Final = 24


@click.command(context_settings={"show_default": True})
@click.option(
    "--nodes",
    type=click.IntRange(4, 96),
    multiple=True,
    default=(6, 12, 24, 48),
    help="Size of a cluster to compare with three nodes; repeatable. "
    f"Clusters above {REAL_NODES_MAX} nodes are only simulated.",
)
@click.option("--rounds", type=click.IntRange(1), default=3)
@click.option(
    "--window",
    type=click.FloatRange(0, min_open=True),
    default=0.2,
    help="Length of a measurement, in seconds on the nodes' clock.",
)
@dir_option
@page_option
def main(
    nodes: tuple[int, ...], rounds: int, window: float, parent: Path | None, page: Path | None
) -> None:
    """Measure the throughput of clusters of several sizes, with callers in proportion."""
    sizes = sorted({3, *nodes})
    real = Plan([size for size in sizes if size <= REAL_NODES_MAX], rounds, window)
    with measuring(parent) as directory:
        results = {REAL: measure_real(real, directory)} if len(real.sizes) > 1 else {}
        results[SIMULATED] = measure_simulated(Plan(sizes, rounds, window))
    tables = "\n".join(growth_table(title, samples) for title, samples in results.items())
    settings = (
        f"Median and range of {rounds} rounds of {window:g} s on the nodes' clock. "
        f"Real nodes were slowed {slowdown(real)} times."
    )
    publish(page, "growth", tables, settings)
    draw(results, in_build("growth.svg"))


if __name__ == "__main__":
    main()
