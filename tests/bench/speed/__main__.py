"""Measure a real cluster of three nodes on this machine: `make bench NAME=own`.

The nodes are separate processes on loopback with temporary data directories. The client is this
process, or wrk for HTTP. All of them share the CPUs of one machine, so the figures are those
of one small computer and not of three. The manual takes its figures from `tests.bench.compare`.

Values have 100 bytes, and an operation is one key. Each phase runs for a moment before it is
measured. The nodes are stopped whatever happens.
"""

import shutil
from pathlib import Path
from typing import Final

import click
from rich.console import Console

from tests.bench.common.figures import Meter, Row, table
from tests.bench.common.loops import WRK_MISSING
from tests.bench.common.machine import examine
from tests.bench.common.page import publish
from tests.bench.common.runner import dir_option, measuring
from tests.bench.speed.loaded_cluster import loaded_cluster
from tests.bench.speed.phases import NEEDS_WRK, PHASES
from tests.support.local_clusters import NODES

WARM_UP_SHARE: Final = 0.2
KEYS_MIN: Final = 1_000
KEYS_MAX: Final = 1_000_000
"""The keys' names have six digits."""
LEGEND: Final = """
An operation is one key; P50 and P99 are latencies of a call. US: CPU time per operation, for
each node and the client. MIB: resident memory of a node. The client is this process (with asyncio's
own event loop for the tasks), or wrk with one node for HTTP."""


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--seconds",
    type=click.FloatRange(min=0, min_open=True),
    default=3.0,
    show_default=True,
    help="Length of a phase. wrk rounds it up to whole seconds.",
)
@click.option(
    "--only",
    "names",
    type=click.Choice(list(PHASES)),
    metavar="NAME",
    multiple=True,
    help=f"Run only this phase; repeatable. One of: {', '.join(PHASES)}.",
)
@click.option(
    "--keys",
    "key_count",
    type=click.IntRange(KEYS_MIN, KEYS_MAX),
    default=100_000,
    show_default=True,
    help="Number of keys that are stored first; the phases choose from them.",
)
@dir_option
@click.option("--durability", type=click.Choice(["disk", "os"]), default="disk", show_default=True)
def bench(
    seconds: float,
    names: tuple[str, ...],
    key_count: int,
    parent: Path | None,
    durability: str,
) -> None:
    """Measure a cluster of three nodes on this machine."""
    chosen = [name for name in PHASES if not names or name in names]
    notes = []
    if shutil.which("wrk") is None and any(name in NEEDS_WRK for name in chosen):
        notes.append(WRK_MISSING)
        chosen = [name for name in chosen if name not in NEEDS_WRK]
        if not chosen:
            raise click.ClickException(WRK_MISSING)
    with measuring(parent) as directory:
        machine = examine(directory)
        setting = (
            f"{NODES} nodes, durability {durability}, {key_count:,} keys, {seconds:g} s per phase"
        )
        rows = measure(directory, chosen, seconds, key_count, durability)
    figures = "\n".join([*machine.lines(), "", table(rows), *notes, LEGEND])
    publish(None, "own", f"```text\n{figures}\n```", f"{setting}.")


def measure(
    directory: Path, names: list[str], seconds: float, key_count: int, durability: str
) -> list[Row]:
    """Start a cluster, run the phases with these names, and stop it.

    Raises:
        KVError: The cluster does not start, or a call failed.
        PhaseFailed: wrk failed.
    """
    rows = []
    console = Console(stderr=True)
    with loaded_cluster(directory, key_count, durability, console) as (target, pids, status):
        for name in names:
            status.update(name)
            PHASES[name](target, seconds * WARM_UP_SHARE)
            meter = Meter(pids)
            rows.append(meter.row(name, PHASES[name](target, seconds)))
    return rows


if __name__ == "__main__":
    bench()
