"""Measure what small changes cost in a large store: `make bench NAME=ageing`. Linux only."""

import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click

import kvstore
from kvstore import recipes
from tests.bench.common.page import publish, table
from tests.bench.common.runner import measuring
from tests.support.processes import wait_for_compactions

MB: Final = 1_000_000
PERIODS: Final = 16
VALUE_BYTES: Final = 8_000
POINTS: Final = 2_000
SESSION_S: Final = 0.05


def sessions(db: kvstore.Client, period: int) -> None:
    """Let twenty keys expire."""
    db.put_many({f"session:{period}:{n}": n for n in range(20)}, ttl=SESSION_S)
    time.sleep(2 * SESSION_S)


def queue(db: kvstore.Client, period: int) -> None:
    """Add and finish a hundred jobs."""
    jobs = recipes.queue(db, "jobs")
    for _ in range(100):
        jobs.put(os.urandom(1_000))
        with jobs.take():
            pass


def time_series(db: kvstore.Client, period: int) -> None:
    """Append points, and delete those of the last period."""
    db.put_many({f"cpu:{{a}}:{period + 1:03}:{n:05}": os.urandom(100) for n in range(POINTS)})
    db.delete_prefix(f"cpu:{{a}}:{period:03}:")


WORKLOADS: Final = {
    "sessions": (sessions, "session:"),
    "queue": (queue, "queue:"),
    "time series": (time_series, "cpu:{a}:"),
}
"""The function for one period of each workload, and the prefix of its keys."""


@click.command()
@click.option(
    "--megabytes",
    type=click.IntRange(1),
    default=200,
    show_default=True,
    help="Size of the smaller store. The other one is ten times as large.",
)
def main(megabytes: int) -> None:
    """Run sessions, a queue and a time series beside data that does not change."""
    lines: list[list[str]] = []
    for size in (megabytes, 10 * megabytes):
        with measuring() as directory:
            lines += _measure(directory, size)
    headings = ["unchanged data", "workload", "written", "disk use", "files", "first page"]
    publish(None, "ageing", table(headings, lines), "The first page is in CPU time.")


def _measure(path: Path, megabytes: int) -> Iterator[list[str]]:
    with _open(path) as db:
        for batch in range(megabytes):
            db.put_many(
                {f"doc:{batch}:{n}": os.urandom(VALUE_BYTES) for n in range(MB // VALUE_BYTES)}
            )
    with _open(path):
        wait_for_compactions(os.getpid())
    for name, (run_period, prefix) in WORKLOADS.items():
        before = _written_bytes()
        for period in range(PERIODS):
            with _open(path) as db:
                run_period(db, period)
                wait_for_compactions(os.getpid())
        with _open(path) as db:
            wait_for_compactions(os.getpid())
            began = time.process_time()
            list(db.scan(prefix, ordered=True, limit=10))
            page_s = time.process_time() - began
        sizes = [file.stat().st_size for file in path.rglob("*") if file.is_file()]
        yield [
            f"{megabytes:,} MB",
            name,
            f"{(_written_bytes() - before) / MB:,.0f} MB",
            f"{sum(sizes) / MB:,.0f} MB",
            str(len(sizes)),
            f"{1_000 * page_s:.0f} ms",
        ]


def _open(path: Path) -> kvstore.Client:
    return kvstore.open(path, durability="os", timeout=300)


def _written_bytes() -> int:
    counters = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    return int(counters["wchar"])


if __name__ == "__main__":
    main()
