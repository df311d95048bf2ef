"""`make bench NAME=features`."""

from pathlib import Path
from typing import Final

import click

from tests.bench.common.machine import measured_with
from tests.bench.common.page import in_build, page_option, publish
from tests.bench.common.runner import dir_option, measuring
from tests.bench.features.measuring import Result, measure
from tests.bench.features.report import full_table, short_table
from tests.bench.features.rows import SUBJECTS

GROWTH: Final = 100


@click.command()
@click.option(
    "--only",
    default="",
    metavar="PATTERN",
    help="Measure the rows whose 'SUBJECT: TITLE: INTERFACE' contains this regular expression,"
    " such as 'lock' or '^scans.*(embedded|sqlite3)$'. The page is then not written.",
)
@click.option(
    "--growth",
    type=click.IntRange(1, GROWTH),
    default=GROWTH,
    show_default=True,
    help="How many times as large as the small input the large one is.",
)
@click.option("--seconds", default=0.15, show_default=True, help="Time for each measurement.")
@page_option
@dir_option
def main(only: str, growth: int, seconds: float, page: Path | None, parent: Path | None) -> None:
    """Time each feature through each interface, beside its usual alternative."""
    results: list[Result] = []
    failures: list[str] = []
    with measuring(parent) as directory:
        for subject in SUBJECTS:
            measured = measure(
                subject,
                directory,
                only=only,
                growth=growth,
                seconds=seconds,
                on_failure=failures.append,
            )
            if measured:
                click.echo(f"{subject.name}\n\n{full_table(measured)}")
            results += measured
    if not results:
        raise click.ClickException(f"no row matches {only!r}")
    in_build("features-all.md").write_text(f"{full_table(results)}\n{measured_with()}\n")
    if failures:
        raise click.ClickException("\n".join(["these rows failed:", *failures]))
    if not only and growth == GROWTH:
        publish(page, "features", short_table(results), "Each store syncs every write.")


if __name__ == "__main__":
    main()
