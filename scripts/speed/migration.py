"""Measure the CPU time of the migrations in docs/operate/maintain.md, alone and beside writers."""

from __future__ import annotations

import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

import kvstore
from scripts.common.cluster import CLIENT_TIMEOUT_S, new_cluster, running
from scripts.common.figures import cpu_s
from scripts.common.page import page_option, publish, table
from scripts.common.processes import pid_of
from scripts.common.runner import dir_option, measuring
from tests.support.maintenance_guide import functions

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

WRITE_PAUSE_S: Final = 0.001
SINGLE_DIVISOR: Final = 20
"""With one transaction for each record, only this share of the records is migrated."""


@contextmanager
def writers(url: str, record_keys: list[str]) -> Iterator[None]:
    """Keep updating one busy record, and random ones, during the block."""
    is_done = threading.Event()

    def write(choices: list[str]) -> None:
        while not is_done.wait(WRITE_PAUSE_S):
            db.update(random.choice(choices), lambda user: user | {"visits": user["visits"] + 1})

    with kvstore.connect(url, timeout=CLIENT_TIMEOUT_S) as db, ThreadPoolExecutor(2) as pool:
        tasks = [pool.submit(write, choices) for choices in (record_keys[:1], record_keys)]
        try:
            yield
        finally:
            is_done.set()
        for task in tasks:
            task.result()


def measure(
    directory: Path, records: int, *, is_single: bool, has_writers: bool
) -> list[list[str]]:
    """Migrate the records of a new cluster and fill an index; return a table row for each."""
    users = {f"user:u{n}": {"city": f"city{n % 100}", "visits": 0} for n in range(records)}
    with (
        running(new_cluster(directory)) as cluster,
        kvstore.connect(cluster.url, timeout=CLIENT_TIMEOUT_S) as db,
    ):
        db.put_many(users)
        pids = [pid_of(node) for node in cluster.nodes]
        guide: dict[str, Any] = functions(db)

        def one_by_one(prefix: str, change: object) -> None:
            for key, _ in db.scan(prefix):
                db.transact(partial(guide["change_all"], [key], change))

        migrate = one_by_one if is_single else guide["migrate"]
        method = "one transaction each" if is_single else "`migrate`"
        method += ", beside writers" if has_writers else ""
        rows = []
        for task, change in ("add a field", "add_plan"), ("fill an index", "index_city"):
            with writers(cluster.url, [*users]) if has_writers else nullcontext():
                began_at = time.monotonic()
                before_s = cpu_s(*pids) + time.process_time()
                migrate("user:", guide[change])
                used_s = cpu_s(*pids) + time.process_time() - before_s
                elapsed_s = time.monotonic() - began_at
            figures = [f"{records:,}", f"{elapsed_s:.0f} s", f"{used_s * 100_000 / records:.0f} s"]
            rows.append([task, method, *figures])
        migrated = sum("plan" in user for _, user in db.scan("user:"))
        if not migrated == db.count("user-by-city:") == records:
            raise click.ClickException("the migration has missed records")
    return rows


@click.command(help=__doc__)
@click.option("--records", default=100_000, type=click.IntRange(SINGLE_DIVISOR), show_default=True)
@dir_option
@page_option
def main(records: int, parent: Path | None, page: Path | None) -> None:
    """Run the benchmark."""
    with measuring(parent) as folder:
        rows = [
            *measure(
                folder / "single", records // SINGLE_DIVISOR, is_single=True, has_writers=False
            ),
            *measure(folder / "alone", records, is_single=False, has_writers=False),
            *measure(folder / "writers", records, is_single=False, has_writers=True),
        ]
    headings = ["task", "method", "records", "elapsed", "CPU time for 100,000"]
    publish(
        page, "migration", table(headings, sorted(rows, key=lambda row: row[0])), "Three nodes."
    )


if __name__ == "__main__":
    main()
