"""Measure what the ordered index gains and costs: `make bench NAME=ordered`.

Two set-ups run side by side (`side_by_side`): one with the index disabled, and one
with a ready index.
"""

import random
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Final

import click

import kvstore
from tests.bench.common.loops import TASKS
from tests.bench.common.page import page_option, publish, table
from tests.bench.common.runner import dir_option, measuring
from tests.bench.compare.bookings import BOOKING_TASKS
from tests.bench.speed import pages
from tests.bench.speed.indexing import make_embedded_index_ready
from tests.bench.speed.phases import VALUE, shuffled_keys
from tests.bench.speed.release_client import (
    EMBEDDED_LOAD,
    EMBEDDED_PAGE,
    EMBEDDED_PAGE_KEYS,
    LOAD_BATCH_KEYS,
    Figures,
)
from tests.bench.speed.side_by_side import Plan, ratio_cell, run_rounds, running_side
from tests.support.local_clusters import CLIENT_TIMEOUT_S
from tests.support.paths import ROOT
from tests.support.secure_cluster import run

READS: Final = {
    pages.FIRST_PAGE: f"pages of {pages.PAGE_KEYS} keys, first visits",
    pages.REPEATED_PAGE: f"pages of {pages.PAGE_KEYS} keys, repeated",
    pages.SHORT_PREFIX: f"prefixes with {pages.PREFIX_KEYS} keys",
    "booking": "transactions with a scan, one caller",
    f"booking-{BOOKING_TASKS}-tasks": f"transactions with a scan, {BOOKING_TASKS} callers",
    EMBEDDED_PAGE: f"embedded: pages of {EMBEDDED_PAGE_KEYS} keys",
}
WRITES: Final = {
    "put": "puts, one caller",
    f"put-{TASKS}-tasks": f"puts, {TASKS} callers",
    pages.INSERTS: f"new keys in batches of {pages.BATCH_KEYS}",
    EMBEDDED_LOAD: f"embedded: new keys in batches of {LOAD_BATCH_KEYS:,}",
}
TITLES: Final = READS | WRITES
HEADINGS: Final = ["workload", "per second, no index", "rate with it", "CPU time with it"]


@click.command(context_settings={"show_default": True})
@click.option(
    "--only",
    "names",
    type=click.Choice(list(TITLES)),
    multiple=True,
    help="Run only this phase; repeatable.",
)
@click.option("--rounds", type=click.IntRange(1), default=9)
@click.option(
    "--seconds", default=0.4, help="Length of a round, unless it has a fixed number of calls."
)
@click.option("--keys", type=click.IntRange(1_000, 1_000_000), default=100_000)
@dir_option
@page_option
def main(
    names: tuple[str, ...],
    rounds: int,
    seconds: float,
    keys: int,
    parent: Path | None,
    page: Path | None,
) -> None:
    """Compare ordered reads and writes with and without the ordered index."""
    plan = Plan(shuffled_keys(keys), rounds, seconds)
    settings = f"Median and range of {rounds} rounds, with {keys:,} keys."
    with measuring(parent) as directory:
        lines = measure([name for name in TITLES if name in names or not names], directory, plan)
        publish(None, "ordered", table(HEADINGS, lines), settings)
        if not names:
            publish(page, "index-space", space_table(directory, plan.keys))


def measure(phases: Sequence[str], directory: Path, plan: Plan) -> list[list[str]]:
    """Start both set-ups, and return a line of the table for each phase."""
    lines = []
    with (
        running_side(ROOT, directory / "plain", plan, ordered_index=False) as plain,
        running_side(ROOT, directory / "indexed", plan, ordered_index=True) as indexed,
    ):
        for phase in phases:
            lines.append([TITLES[phase], *cells(run_rounds([plain, indexed], phase, plan.rounds))])
            click.echo(" | ".join(lines[-1]), err=True)
    return lines


def cells(sides: Sequence[Sequence[Figures]]) -> list[str]:
    """Format the rate without the index, and the ratios of rate and CPU time with it."""
    plain_rates, rates = ([each.per_second for each in side] for side in sides)
    plain_us, times_us = (
        [each.nodes_cpu_us + each.client_cpu_us for each in side] for side in sides
    )
    ratios = ratio_cell(rates, plain_rates), ratio_cell(times_us, plain_us)
    return [f"{median(plain_rates):,.0f}", *ratios]


def space_table(directory: Path, numbered: Sequence[str]) -> str:
    """Format the index's size for similar keys, which compress well, and for random ones."""
    kinds = {
        f"like `{max(numbered)}`": numbered,
        "32 random hexadecimal digits": [random.randbytes(16).hex() for _ in numbered],
    }
    lines = [
        [kind, f"{index_bytes(directory / f'space-{number}', keys) / len(keys):.0f}"]
        for number, (kind, keys) in enumerate(kinds.items())
    ]
    return table(["keys", "bytes of the index on disk, for each copy of a key"], lines)


def index_bytes(path: Path, keys: Sequence[str]) -> int:
    """Return by how much the index enlarges a compacted store with these keys."""

    def compacted_bytes() -> int:
        run("compact", "--data-dir", str(path))
        return sum(file.stat().st_size for file in path.rglob("*.sst"))

    with kvstore.open(path, timeout=CLIENT_TIMEOUT_S) as db:
        db.put_many(dict.fromkeys(keys, VALUE))
    before_bytes = compacted_bytes()
    with kvstore.open(path, timeout=CLIENT_TIMEOUT_S) as db:
        make_embedded_index_ready(db)
    return compacted_bytes() - before_bytes


if __name__ == "__main__":
    main()
