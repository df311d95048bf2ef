"""Measure backup and restore of many small keys and of large values, for docs/benchmarks/backup.md.

Eight callers put and get small values all the time, on a client of their own. First they are alone,
then beside a backup. The restore goes into a new cluster, after the first one was deleted. So the
disk needs room for three copies of the data and two of the backup.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final

import click

import kvstore
from scripts.common.cluster import new_cluster, running
from scripts.common.figures import MIB
from scripts.common.runner import dir_option, measuring
from scripts.faults.load import Load

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from kvstore.client import Client

BATCH_KEYS: Final = 20_000
VALUE_BYTES: Final = 100
LARGE_MIB: Final = 64


def fill(db: Client, keys: int, large_mib: int) -> None:
    """Store small values of random bytes, and large values of `LARGE_MIB`."""
    for begin in range(0, keys, BATCH_KEYS):
        numbers = range(begin, min(begin + BATCH_KEYS, keys))
        text = os.urandom(VALUE_BYTES * len(numbers))
        db.put_many(
            {
                f"key:{number}": text[VALUE_BYTES * at : VALUE_BYTES * (at + 1)]
                for at, number in enumerate(numbers)
            }
        )
    for number in range(large_mib // LARGE_MIB):
        db.put(f"large:{number}", (os.urandom(MIB) for _ in range(LARGE_MIB)))


def beside_callers(url: str, name: str, work: Callable[[], object]) -> None:
    """Call a function while small calls go on; print what their callers noticed."""
    with Load(url, small=True) as load:
        click.echo(f"  small calls {name}: {load.during(work)}")


@contextmanager
def timed(name: str) -> Iterator[None]:
    """Print how long the block takes."""
    begun = time.monotonic()
    yield
    click.echo(f"{name}: {time.monotonic() - begun:.1f} s")


def run(*arguments: str) -> None:
    """Run `kvstore`, or end with its message."""
    done = subprocess.run(
        [sys.executable, "-m", "kvstore", *arguments], capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise click.ClickException(done.stderr)
    click.echo("  " + (done.stdout or done.stderr).strip())


def measure(directory: Path, keys: int, large_mib: int, quiet_seconds: float) -> None:
    """Print the figures for one kind of data."""
    folder, copy = directory / "backup", directory / "copy"
    with running(new_cluster(directory / "first")) as cluster:
        with kvstore.connect(cluster.url, timeout=60) as db, timed("store"):
            fill(db, keys, large_mib)
        beside_callers(cluster.url, "alone", partial(time.sleep, quiet_seconds))
        back_up = partial(run, "backup", "--url", cluster.url, str(folder))
        with timed("backup"):
            beside_callers(cluster.url, "beside the backup", back_up)
        for name in ("after changes in most slots", "without changes"):
            with timed(f"another backup {name}"):
                back_up()
    shutil.rmtree(directory / "first")
    with timed("check"):
        run("backup", "--check", str(folder))
    size = sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())
    with timed(f"cp and sync of the same {size / MIB:,.0f} MiB"):
        shutil.copytree(folder, copy)
        os.sync()
    shutil.rmtree(copy)
    with running(new_cluster(directory / "second")) as cluster:
        for name in ("restore", "restore where all keys exist"):
            with timed(name):
                run("restore", "--url", cluster.url, str(folder))


@click.command()
@click.option("--keys", default=10_000_000, show_default=True, help="Small keys.")
@click.option("--large-mib", default=10_240, show_default=True, help="MiB of large values.")
@click.option("--quiet-seconds", default=20.0, show_default=True, help="Time of the callers alone.")
@dir_option
def main(keys: int, large_mib: int, quiet_seconds: float, parent: Path | None) -> None:
    """Measure the small keys, then the large values."""
    for about, few, much in (("small keys", keys, 0), ("large values", 0, large_mib)):
        if few or much:
            click.echo(f"--- {about}: {few or much:,}{'' if few else ' MiB'}")
            with measuring(parent) as directory:
                measure(directory, few, much, quiet_seconds)


if __name__ == "__main__":
    main()
