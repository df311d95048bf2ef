"""Measure backup and restore of many small keys and of large values: `make bench NAME=backup`.

Eight callers put and get small values all the time, on a client of their own. First they are alone,
then beside a backup. The restore goes into a new cluster, after the first one was deleted. So the
disk needs room for three copies of the data and two of the backup.

Then one large slot is measured on a single node, for the memory of each command. The last parts are
continuous backups (`points.py`) and their history (`history.py`).
"""

import asyncio
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import click

import kvstore
from kvstore.client import Client
from tests.bench.common.figures import MIB
from tests.bench.common.page import page_option, publish, table
from tests.bench.common.runner import dir_option, measuring
from tests.bench.faults.load import Load
from tests.bench.speed.backup.history import KEYS, PREFIX, PREFIX_KEYS, GeneratedFolder
from tests.bench.speed.backup.points import (
    CHAIN_CHANGES,
    CHANGED_KEYS,
    EVERY_S,
    VALUE_BYTES,
    WRITERS,
    Workload,
    extend_chain,
    longest_loss_s,
)
from tests.support.local_clusters import new_cluster, running

BATCH_KEYS: Final = 20_000
LARGE_MIB: Final = 64
SLOT_VALUE_BYTES: Final = 20_000

Column = dict[str, str]
"""The cells of a column, by the titles of their rows."""

LAUNCHER: Final = """
import resource, subprocess, sys
status = subprocess.call(sys.argv[1:])
used = resource.getrusage(resource.RUSAGE_CHILDREN)
mib = used.ru_maxrss >> (20 if sys.platform == "darwin" else 10)
print(f"{used.ru_utime + used.ru_stime:.1f} s, {mib} MiB")
sys.exit(status)
"""
"""Runs a command and prints what it used. A direct child would inherit our own peak memory."""

READER: Final = """
import sys, kvstore
with kvstore.open(sys.argv[1], read_only=True, timeout=600) as db:
    print(f"{sum(1 for _ in db.scan()):,} keys")
"""

OPENER: Final = "import sys, kvstore; kvstore.open(sys.argv[1], read_only=True).close()"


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


def run_python(*arguments: str) -> str:
    """Run Python, and return its duration, CPU time and peak memory as the cell of a table."""
    begun = time.monotonic()
    used = resources_of(*arguments)
    return f"{time.monotonic() - begun:.1f} s ({used})"


def resources_of(*arguments: str) -> str:
    """Run Python, and return its CPU time and peak memory."""
    command = [sys.executable, "-c", LAUNCHER, sys.executable, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise click.ClickException(done.stderr)
    return done.stdout.splitlines()[-1]


run = partial(run_python, "-m", "kvstore")


def size_of(folder: Path) -> int:
    """Return the bytes of all files in a folder."""
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


def measure(directory: Path, keys: int, large_mib: int, quiet_seconds: float) -> Column:
    """Measure one kind of data."""
    folder, copy = directory / "backup", directory / "copy"
    cells: Column = {}
    with running(new_cluster(directory / "first")) as cluster:
        with kvstore.connect(cluster.url, timeout=60) as db:
            fill(db, keys, large_mib)
        back_up = partial(run, "backup", "--url", cluster.url, str(folder))
        with Load(cluster.url, small=True, overwrite=True) as load:
            alone = load.during(partial(time.sleep, quiet_seconds))
            beside = load.during(lambda: cells.update(backup=back_up()))
        cells["small calls of others meanwhile, p99"] = (
            f"{beside.p99_ms:.0f} ms; alone {alone.p99_ms:.0f} ms"
        )
        cells["the longest of these calls"] = (
            f"{beside.longest_ms:.0f} ms; alone {alone.longest_ms:.0f} ms"
        )
        cells["the next backup, after a change in most slots"] = back_up()
        cells["the next backup without changes"] = back_up()
    shutil.rmtree(directory / "first")
    cells["`--check`"] = run("backup", "--check", str(folder))
    cells["size of the folder"] = f"{size_of(folder) / MIB:,.0f} MiB"
    begun = time.monotonic()
    shutil.copytree(folder, copy)
    os.sync()
    cells["`cp` and `sync` of the folder"] = f"{time.monotonic() - begun:.1f} s"
    shutil.rmtree(copy)
    with running(new_cluster(directory / "second")) as cluster:
        restore = partial(run, "restore", "--url", cluster.url, str(folder))
        cells["`restore` into a new cluster"] = restore()
        cells["`restore` where all keys exist"] = restore("--keep-existing")
    return cells


def fill_slot(db: Client, numbers: range, value_bytes: int) -> None:
    """Store neighbouring keys of one slot."""
    step = min(BATCH_KEYS, 4 * MIB // value_bytes)
    for begin in range(0, len(numbers), step):
        some = numbers[begin : begin + step]
        db.put_many({f"{{one}}:{number:09}": os.urandom(value_bytes) for number in some})


def measure_slot(directory: Path, keys: int, value_bytes: int) -> Column:
    """Measure one large slot."""
    folder = directory / "backup"
    cells: Column = {}
    with (
        running(new_cluster(directory / "first", nodes=1)) as cluster,
        kvstore.connect(cluster.url, timeout=60) as db,
    ):
        fill_slot(db, range(keys), value_bytes)
        back_up = partial(run, "backup", "--url", cluster.url, str(folder))
        cells["backup"] = back_up()
        before = size_of(folder)
        fill_slot(db, range(keys // 2, keys // 2 + CHANGED_KEYS), value_bytes)
        cells[f"the next backup, after {CHANGED_KEYS:,} neighbouring keys have changed"] = back_up()
        cells["what it adds to the folder"] = f"{100 * (size_of(folder) / before - 1):.1f} %"
    shutil.rmtree(directory / "first")
    cells["scan of the opened backup"] = run_python("-c", READER, str(folder))
    with running(new_cluster(directory / "second", nodes=1)) as cluster:
        restore = partial(run, "restore", "--url", cluster.url, str(folder))
        cells["`restore`"] = restore()
        cells["`restore --exact` where all keys exist"] = restore("--exact", "--yes")
    return cells


@contextmanager
def filled(directory: Path, keys: int, nodes: int) -> Iterator[Workload]:
    """Run a new cluster with this many small keys."""
    with running(new_cluster(directory, nodes=nodes)) as cluster:
        with kvstore.connect(cluster.url, timeout=60) as db:
            fill(db, keys, large_mib=0)
        yield Workload(cluster, keys)


def measure_points(directory: Path, keys: int, points: int, write_seconds: float) -> Column:
    """Measure continuous backups."""
    chain = directory / "chain"
    with filled(directory / "small", keys, nodes=1) as workload:
        small, idle = asyncio.run(workload.point_costs(chain))
        one_off = asyncio.run(workload.next_backup_cost(directory / "one-off"))
    with filled(directory / "large", 10 * keys, nodes=1) as workload:
        large, _ = asyncio.run(workload.point_costs(directory / "large-chain"))
    with filled(directory / "busy", keys, nodes=3) as workload:
        beside, alone = workload.write_rates(directory / "busy-chain", write_seconds)
    loss_s = longest_loss_s(directory / "busy-chain")
    extend_chain(chain, keys, points)
    return {
        f"a point with {CHANGED_KEYS:,} changes among {keys:,} keys": str(small),
        "the next one-off backup instead": f"{one_off}: {one_off.cpu_s / small.cpu_s:.0f} times",
        f"a point among {10 * keys:,} keys": f"{large}: {large.cpu_s / small.cpu_s:.1f} times",
        "a round without changes": str(idle),
        f"puts per second of {WRITERS} writers, at `--every {EVERY_S}s`": (
            f"{beside:,.0f}; alone {alone:,.0f}; ratio {beside / alone:.2f}"
        ),
        "their writes that a loss of the store would cost, at worst": (
            "too few points were stored" if loss_s is None else f"those of the last {loss_s:.1f} s"
        ),
        f"opening and scanning the last of {points:,} points of {CHAIN_CHANGES} changes": (
            run_python("-c", READER, str(chain))
        ),
    }


def measure_history(directory: Path, days: int) -> Column:
    """Measure `kvstore history` for one day, and for several."""
    path = directory / "history"
    history = partial(resources_of, "-m", "kvstore", "history", str(path))
    folder = GeneratedFolder(path)
    folder.add_days(1)
    cells = {
        "opening the last point of a day": resources_of("-c", OPENER, str(path)),
        "a day, one key": history(f"{PREFIX}1"),
        f"a day, {PREFIX_KEYS:,} keys": history("--prefix", PREFIX),
        f"a day, all {KEYS:,} keys": history("--prefix", ""),
    }
    folder.add_days(days - 1)
    return cells | {f"{days} days, {PREFIX_KEYS:,} keys": history("--prefix", PREFIX)}


def publish_columns(page: Path | None, mark: str, columns: dict[str, Column]) -> None:
    """Publish a table with these columns, if there are any."""
    if not columns:
        return
    titles = next(iter(columns.values()))
    rows = [[title, *(column[title] for column in columns.values())] for title in titles]
    legend = "In brackets: the CPU time and the peak memory of the command."
    publish(page, mark, table(["", *columns], rows), legend)


@click.command()
@click.option("--keys", default=1_000_000, show_default=True, help="Small keys.")
@click.option("--large-mib", default=1_024, show_default=True, help="MiB of large values.")
@click.option("--quiet-seconds", default=5.0, show_default=True, help="Time of the callers alone.")
@click.option("--slot-mb", default=1_000, show_default=True, help="One slot of values of 20 KB.")
@click.option("--slot-keys", default=1_000_000, show_default=True, help="One slot of small keys.")
@click.option("--point-keys", default=200_000, show_default=True, help="For continuous backups.")
@click.option("--points", default=8_640, show_default=True, help="Length of the opened chain.")
@click.option("--write-seconds", default=40.0, show_default=True, help="Writers beside --every.")
@click.option("--history-days", default=7, show_default=True, help="For `kvstore history`.")
@click.option("--only-history", is_flag=True, help="Skip all other parts.")
@dir_option
@page_option
def main(
    keys: int,
    large_mib: int,
    quiet_seconds: float,
    slot_mb: int,
    slot_keys: int,
    point_keys: int,
    points: int,
    write_seconds: float,
    history_days: int,
    only_history: bool,
    parent: Path | None,
    page: Path | None,
) -> None:
    """Measure small keys, large values, large slots and continuous backups. 0 skips a part."""
    if only_history:
        keys = large_mib = slot_mb = slot_keys = point_keys = 0
    columns = {}
    for title, count, mib in (
        (f"{keys:,} keys of {VALUE_BYTES} bytes", keys, 0),
        (f"{large_mib:,} MiB in values of {LARGE_MIB} MiB", 0, large_mib),
    ):
        if count or mib:
            with measuring(parent) as directory:
                columns[title] = measure(directory, count, mib, quiet_seconds)
    publish_columns(page, "backup", columns)
    columns = {}
    slots = (slot_mb * 1_000_000 // SLOT_VALUE_BYTES, SLOT_VALUE_BYTES), (slot_keys, VALUE_BYTES)
    for count, value_bytes in slots:
        if count:
            with measuring(parent) as directory:
                title = f"{count:,} keys of {value_bytes:,} bytes"
                columns[title] = measure_slot(directory, count, value_bytes)
    publish_columns(None, "backup-slot", columns)
    if point_keys:
        with measuring(parent) as directory:
            column = measure_points(directory, point_keys, points, write_seconds)
        publish_columns(page, "backup-points", {"result": column})
    if history_days:
        with measuring(parent) as directory:
            column = measure_history(directory, history_days)
        figures = table(["", "CPU time, peak memory"], column.items())
        publish(None, "backup-history", figures, "The folder is local.")


if __name__ == "__main__":
    main()
