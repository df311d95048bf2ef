"""Compare the nodes' CPU time for a key with that of a release: `make bench NAME=release`.

Two clusters of three nodes run side by side, and are loaded in turn. Each has a client of its own
release, because nodes take a slower path for requests with fields that they do not know. A figure
is the median of the ratios of many short rounds, so a change of the machine's speed cancels out.
Only the ratios go into the manual, which takes its CPU times from `scripts.compare`.
"""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import contextmanager
from statistics import median
from typing import TYPE_CHECKING, Final

import click
from rich.console import Console

from scripts.build_gets import compile_gets
from scripts.common.cluster import CLIENT_TIMEOUT_S
from scripts.common.earlier_release import (
    CHECKOUT,
    LAST_RELEASE,
    number_of,
    running_from,
    source_of,
)
from scripts.common.page import page_option, publish, table
from scripts.common.runner import measuring
from scripts.speed.loaded_cluster import loaded_cluster
from scripts.speed.pages import PAGE_PHASES
from scripts.speed.phases import PHASES
from scripts.speed.release_client import Setup

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

CHOSEN: Final = (
    "put", "get", "put_many-100", "get_many-100", "put_many-1000", "get_many-1000",
    "put-64-tasks", "get-64-tasks", "scan-10", "http-put", "http-get", *PAGE_PHASES,
)  # fmt: skip
KEYS: Final = 20_000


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
        source = source_of(release, directory / "source")
        compile_gets(source)
        number = number_of(source)
        with (
            _running(source, directory / "old", rounds, seconds) as old,
            _running(CHECKOUT, directory / "new", rounds, seconds) as new,
        ):
            for name in dict.fromkeys(names):
                pairs = [(old(name), new(name)) for _ in range(rounds)]
                ratios = [today / before for before, today in pairs]
                before_us, today_us = (median(side) for side in zip(*pairs, strict=True))
                click.echo(f"{name}: {before_us:,.1f} µs in {number}, {today_us:,.1f} µs now")
                cell = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
                lines.append([name, cell])
    headings = ["workload", f"CPU time relative to {number}"]
    settings = f"Median and range of {rounds} rounds, compared with commit {release}."
    publish(page, "release", table(headings, lines), settings)


@contextmanager
def _running(
    source: Path, directory: Path, rounds: int, seconds: float
) -> Iterator[Callable[[str], float]]:
    """Start a cluster and a client of this source.

    Yields a function that runs one round of a phase, and returns the nodes' µs for an operation.
    """
    python = [*running_from(source, CHECKOUT), sys.executable]
    with (
        loaded_cluster(directory, KEYS, "disk", Console(quiet=True), source) as (target, pids, _),
        subprocess.Popen(
            [*python, "-m", Setup.__module__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as client,
    ):
        setup = Setup(
            source=str(source),
            url=target.url,
            http_url=target.http_url,
            directory=str(directory),
            keys=target.keys,
            node_pids=pids,
            timeout_s=CLIENT_TIMEOUT_S,
            rounds=rounds,
            seconds=seconds,
        )
        print(json.dumps(setup), file=client.stdin, flush=True)

        def run_round(name: str) -> float:
            assert client.stdout is not None
            print(name, file=client.stdin, flush=True)
            if not (answer := client.stdout.readline()):
                raise click.ClickException(f"the client of {source} failed in the phase {name}")
            return float(answer)

        yield run_round


if __name__ == "__main__":
    main()
