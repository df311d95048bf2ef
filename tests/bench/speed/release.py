"""Compare the nodes' CPU time for a key with that of a release: `make bench NAME=release`.

`side_by_side` has the method. This is a check before a release, so its table is not
published. A row can differ by a sixth between runs: repeat one that looks slower with `--only`.
"""

from statistics import median
from typing import Final

import click

from tests.bench.common.page import publish, table
from tests.bench.common.runner import measuring
from tests.bench.speed.indexing import make_index_ready
from tests.bench.speed.pages import PAGE_PHASES
from tests.bench.speed.phases import PHASES, shuffled_keys
from tests.bench.speed.side_by_side import Plan, ratio_cell, run_rounds, running_side
from tests.support.earlier_release import LAST_RELEASE, number_of, source_of
from tests.support.paths import ROOT

WITH_INDEX: Final = ("scan-10", *PAGE_PHASES)
"""These run after all other phases, with a ready ordered index in each release that has one."""
CHOSEN: Final = (
    "put", "get", "put_many-100", "get_many-100", "put_many-1000", "get_many-1000",
    "put-64-tasks", "get-64-tasks", "http-put", "http-get", *WITH_INDEX,
)  # fmt: skip


@click.command(context_settings={"show_default": True})
@click.argument("release", default=LAST_RELEASE)
@click.option(
    "--only", "names", type=click.Choice([*PHASES, *PAGE_PHASES]), multiple=True, default=CHOSEN
)
@click.option("--rounds", type=click.IntRange(1), default=21)
@click.option("--seconds", type=float, default=0.25, help="Length of a phase.")
@click.option("--keys", type=click.IntRange(1_000, 1_000_000), default=100_000)
def main(release: str, names: tuple[str, ...], rounds: int, seconds: float, keys: int) -> None:
    """Compare with the commit RELEASE (default: the last release)."""
    plan = Plan(shuffled_keys(keys), rounds, seconds)
    lines = []
    with measuring() as directory:
        source = source_of(release, directory / "source")
        number = number_of(source)
        with (
            running_side(source, directory / "old", plan) as old,
            running_side(ROOT, directory / "new", plan) as new,
        ):
            for name in sorted(dict.fromkeys(names), key=lambda name: name in WITH_INDEX):
                if name in WITH_INDEX:
                    make_index_ready(old.cluster)
                    make_index_ready(new.cluster)
                before_us, today_us = (
                    [figures.nodes_cpu_us for figures in side]
                    for side in run_rounds([old, new], name, rounds)
                )
                click.echo(
                    f"{name}: {median(before_us):,.1f} µs in {number}, "
                    f"{median(today_us):,.1f} µs now"
                )
                lines.append([name, ratio_cell(today_us, before_us)])
    headings = ["workload", f"CPU time relative to {number}"]
    settings = f"Median and range of {rounds} rounds, compared with commit {release}."
    publish(None, "release", table(headings, lines), settings)


if __name__ == "__main__":
    main()
