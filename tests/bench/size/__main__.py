"""Run the parts of the benchmark, and write their tables.

Each result is kept in a file, so that parts and sizes can be measured in separate runs.
"""

import json
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import click

from tests.bench.common.machine import measured_with
from tests.bench.common.page import page_option, publish, table
from tests.bench.common.runner import dir_option, measuring
from tests.bench.size.calls import Figures, rounded
from tests.bench.size.cold_disk import measure_cold
from tests.bench.size.growth import measure_embedded, measure_node
from tests.bench.size.large import measure_large

SIZES: Final = (100_000, 1_000_000, 10_000_000)
LARGE_SIZES: Final = (1_000_000, 100_000_000)
STORES: Final[dict[str, Callable[[Path, int], Figures]]] = {
    "node": measure_node,
    "embedded": measure_embedded,
    "sqlite3": partial(measure_embedded, is_sqlite=True),
    "large": measure_large,
}
PARTS: Final = (*STORES, "cold")
DEFAULT_PARTS: Final = tuple(part for part in PARTS if part != "large")
TABLES: Final = {
    "size-node": ("node",),
    "size-embedded": ("embedded", "sqlite3"),
    "size-large": ("large",),
}
"""The stores in each table."""
UNPUBLISHED: Final = ("size-embedded",)


@click.command()
@click.option(
    "--part",
    "parts",
    type=click.Choice(PARTS),
    multiple=True,
    default=DEFAULT_PARTS,
    help="By default all but `large`, which takes over an hour.",
)
@click.option(
    "--keys", "sizes", type=click.IntRange(1), multiple=True, help="Measure this size only."
)
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    default="var/bench-size",
    show_default=True,
    help="Keep the results here. The tables also show those of earlier runs.",
)
@dir_option
@page_option
def main(
    parts: tuple[str, ...],
    sizes: tuple[int, ...],
    out: Path,
    parent: Path | None,
    page: Path | None,
) -> None:
    """Measure how costs grow with the number of keys, and with a slow disk."""
    for store in filter(parts.__contains__, STORES):
        (out / store).mkdir(parents=True, exist_ok=True)
        for keys in sizes or (LARGE_SIZES if store == "large" else SIZES):
            click.echo(f"{store} with {keys:,} keys ...", err=True)
            with measuring(parent) as directory:
                result = {"source": measured_with(), "figures": STORES[store](directory, keys)}
            (out / store / f"{keys}.json").write_text(json.dumps(result, indent=2))
    publish_kept(page, out)
    if "cold" in parts:
        with measuring(parent) as directory:
            text = measure_cold(directory)
        publish(page, "size-cold", text, f"The load average was {os.getloadavg()[1]:.1f}.")


def publish_kept(page: Path | None, out: Path) -> None:
    """Publish each table for which results are kept, with a column for each store and size."""
    for mark, stores in TABLES.items():
        results = {
            f"{store}, {int(file.stem):,}": json.loads(file.read_text())
            for store in stores
            for file in sorted((out / store).glob("*.json"), key=lambda file: int(file.stem))
        }
        if not results:
            continue
        columns = [result["figures"] for result in results.values()]
        rows = dict.fromkeys(row for column in columns for row in column)
        lines = [
            [row, *(rounded(each[row]) if row in each else "" for each in columns)] for row in rows
        ]
        origin = " ".join(dict.fromkeys(result["source"] for result in results.values()))
        figures = table(["keys", *results], lines)
        publish(None if mark in UNPUBLISHED else page, mark, figures, origin=origin)


if __name__ == "__main__":
    main()
