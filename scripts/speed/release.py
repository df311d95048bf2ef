"""Compare the nodes' CPU time for a key with that of a release: `make bench NAME=release`.

Two clusters of three nodes run side by side, and today's client loads them in turn. A figure is the
median of the ratios of many short rounds, so a machine whose speed changes does not change it.
Only the ratios go into the manual, which takes its CPU times from `scripts.compare`.
"""

from __future__ import annotations

from functools import partial
from statistics import median
from typing import TYPE_CHECKING, Final

import click
from rich.console import Console

from scripts.build_gets import compile_gets
from scripts.common.earlier_release import LAST_RELEASE, number_of, source_of
from scripts.common.figures import Meter
from scripts.common.page import page_option, publish, table
from scripts.common.runner import measuring
from scripts.speed.loaded_cluster import loaded_cluster
from scripts.speed.pages import PAGE_PHASES
from scripts.speed.phases import PHASES

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from scripts.common.figures import Timing
    from scripts.speed.phases import Target

CHOSEN: Final = (
    "put", "get", "put_many-100", "get_many-100", "put_many-1000", "get_many-1000",
    "put-64-tasks", "get-64-tasks", "scan-10", "http-put", "http-get", *PAGE_PHASES,
)  # fmt: skip
KEYS: Final = 20_000
WARM_UP_S: Final = 0.3


@click.command()
@click.argument("release", default=LAST_RELEASE)
@click.option(
    "--only", "names", type=click.Choice([*PHASES, *PAGE_PHASES]), multiple=True, default=CHOSEN
)
@click.option("--rounds", type=click.IntRange(1), default=21, show_default=True)
@click.option("--seconds", type=float, default=0.25, show_default=True, help="Length of a phase.")
@page_option
def main(
    release: str, names: tuple[str, ...], rounds: int, seconds: float, page: Path | None
) -> None:
    """Compare with the commit RELEASE (default: the last release)."""
    lines = []
    with measuring() as directory:
        source, quiet = source_of(release, directory / "source"), Console(quiet=True)
        compile_gets(source)
        number = number_of(source)
        with (
            loaded_cluster(directory / "old", KEYS, "disk", quiet, source) as (old, old_pids, _),
            loaded_cluster(directory / "new", KEYS, "disk", quiet) as (new, new_pids, _),
        ):
            for name in names:
                sides = (
                    (_prepare(name, old, rounds, seconds), old_pids),
                    (_prepare(name, new, rounds, seconds), new_pids),
                )
                pairs = [[_nodes_us(name, *side) for side in sides] for _ in range(rounds)]
                ratios = [today / before for before, today in pairs]
                before_us, today_us = (median(side) for side in zip(*pairs, strict=True))
                click.echo(f"{name}: {before_us:,.1f} µs in {number}, {today_us:,.1f} µs now")
                cell = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
                lines.append([name, cell])
    headings = ["workload", f"CPU time relative to {number}"]
    settings = f"Median and range of {rounds} rounds, compared with commit {release}."
    publish(page, "release", table(headings, lines), settings)


def _prepare(name: str, target: Target, rounds: int, seconds: float) -> Callable[[], Timing]:
    """Warm up a phase or store its keys, and return a function that runs one round."""
    if name in PAGE_PHASES:
        return PAGE_PHASES[name](target, rounds)
    PHASES[name](target, WARM_UP_S)
    return partial(PHASES[name], target, seconds)


def _nodes_us(name: str, run: Callable[[], Timing], pids: list[int]) -> float:
    meter = Meter(pids)
    return sum(meter.row(name, run()).nodes_cpu_us)


if __name__ == "__main__":
    main()
