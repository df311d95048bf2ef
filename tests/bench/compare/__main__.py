"""Compare ringkv with the stores that people would use instead, in one run: `make bench`.

This script starts every store on free ports of the loopback interface, with its data in a temporary
directory, and stops it again, also when the script itself is stopped. If a store is not installed,
the report names the command that installs it, and the other stores are compared.

The reports are written after each part. An error is noted in its report, and the run continues.
"""

import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

import click

from tests.bench.common.figures import calls_needed
from tests.bench.common.loops import WRK_MISSING
from tests.bench.common.machine import examine
from tests.bench.common.page import BUILD
from tests.bench.common.runner import dir_option, measuring
from tests.bench.compare import plots, results
from tests.bench.compare.bulk import run_bulk
from tests.bench.compare.cases import CASES, TABLES, Case
from tests.bench.compare.etcd import Etcd
from tests.bench.compare.faults import measure_faults
from tests.bench.compare.large import measure
from tests.bench.compare.latency import PERCENTS, measure_latency
from tests.bench.compare.memcached import Memcached
from tests.bench.compare.mongodb import MongoDB
from tests.bench.compare.postgres import Postgres
from tests.bench.compare.processes import new_folder
from tests.bench.compare.ratios import OURS, OURS_ONE_SLOT
from tests.bench.compare.redis_cluster import RedisCluster
from tests.bench.compare.report import page
from tests.bench.compare.results import Comparison
from tests.bench.compare.ringkv import RingKV
from tests.bench.compare.rounds import Rounds, noting
from tests.bench.compare.store import BulkStore, Missing, Store
from tests.bench.compare.summary import COMPARISON, FAULTS, reports_in, write_summary

STORES: Final[dict[str, Callable[[Path], Store]]] = {
    "ringkv": RingKV,
    OURS_ONE_SLOT: partial(RingKV, one_slot=True),
    "postgres": Postgres,
    "mongodb": MongoDB,
    "redis": RedisCluster,
    "etcd": Etcd,
    "memcached": Memcached,
}
BULK_STORES: Final[dict[str, Callable[[Path], BulkStore]]] = {
    "ringkv": RingKV,
    "redis": RedisCluster,
}
PARTS: Final = ("main", "ycsb", "sizes", "latency", "bulk", "large", "faults")
LARGE_MIB: Final = 1_024
PHASE_S: Final = {"main": 0.5, "ycsb": 0.25, "sizes": 0.25, "bulk": 0.5}
"""The tables of ycsb and sizes have only rates, which need less time than CPU times and a P99."""
ROUNDS: Final = {"main": 21, "ycsb": 5, "sizes": 5}
"""The published table needs enough rounds to tell which store is faster."""


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--rounds", type=click.IntRange(1, 100), show_default="21, but 5 for ycsb and sizes")
@click.option(
    "--seconds",
    type=click.FloatRange(min=0, min_open=True),
    show_default="0.5, but 0.25 for ycsb and sizes",
    help="Length of a phase. wrk rounds it up to whole seconds.",
)
@click.option(
    "--part",
    "parts",
    type=click.Choice(PARTS),
    multiple=True,
    help="Run only this part; repeatable. main: 100-byte values; ycsb: YCSB A to F; "
    "sizes: other sizes, and keys of different popularity; latency: percentiles of single calls; "
    "bulk: very many keys; "
    "large: a value of 1 GiB; "
    "faults: a server that dies, freezes or has a slow disk.",
)
@click.option(
    "--case",
    "names",
    type=click.Choice(list(CASES)),
    metavar="NAME",
    multiple=True,
    help=f"Run only this case; repeatable. One of: {', '.join(CASES)}.",
)
@click.option(
    "--store",
    "store_names",
    type=click.Choice(list(STORES)),
    multiple=True,
    help="Compare only this store; repeatable.",
)
@click.option(
    "--keys",
    type=click.IntRange(1_000, 1_000_000),
    default=30_000,
    show_default=True,
    help="Number of keys that are stored first; the phases choose from them.",
)
@click.option(
    "--bulk-keys",
    type=click.IntRange(1_000, 100_000_000),
    default=1_000_000,
    show_default=True,
    help="Number of keys for the part bulk.",
)
@click.option(
    "--latency-keys",
    type=click.IntRange(1_000, 1_000_000),
    default=100_000,
    show_default=True,
    help="Number of keys for the part latency.",
)
@click.option(
    "--latency-calls",
    type=click.IntRange(1),
    default=calls_needed(max(PERCENTS)),
    show_default=True,
    help="Number of gets, and of puts, on each store in the part latency.",
)
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    default=BUILD,
    show_default="build/benchmarks",
    help="Directory for the full reports and plots.",
)
@click.option("--publish", is_flag=True, help="Write the main figures into the manual and README.")
@click.option(
    "--fault-runs",
    type=click.IntRange(1),
    show_default="3 for kill -9, otherwise 1",
    help="How often each fault hits each store.",
)
@click.option(
    "--keep",
    is_flag=True,
    help="Keep the last run's results of the other parts, to repeat a part that failed.",
)
@dir_option
def compare(
    rounds: int | None,
    seconds: float | None,
    parts: tuple[str, ...],
    names: tuple[str, ...],
    store_names: tuple[str, ...],
    keys: int,
    bulk_keys: int,
    latency_keys: int,
    latency_calls: int,
    out: Path,
    publish: bool,
    fault_runs: int | None,
    keep: bool,
    parent: Path | None,
) -> None:
    """Compare ringkv with PostgreSQL, MongoDB, Redis Cluster, etcd and memcached."""
    chosen = [part for part in PARTS if part in parts or not (parts or names)]
    if store_names:
        chosen = [part for part in chosen if part not in ("large", "faults")]
    cases = choose_cases(chosen, names)
    out.mkdir(parents=True, exist_ok=True)
    with measuring(parent) as directory:
        found = results.load(out) if keep else Comparison(examine(directory))
        found.notes.clear()
        if shutil.which("wrk") is None and any(case.needs_wrk for case in cases):
            found.notes.append(WRK_MISSING)
            cases = [case for case in cases if not case.needs_wrk]
        wanted = [name for name in STORES if not store_names or name in store_names]
        run = Run(directory, out, found, installed_stores(wanted, directory, found), seconds)
        for part, of_table in TABLES.items():
            if its_cases := [case for case in of_table if case in cases]:
                run.part(part, partial(run.table, part, its_cases, keys, rounds or ROUNDS[part]))
        if "latency" in chosen:
            run.part("latency", partial(run.latency, latency_keys, latency_calls))
        if "bulk" in chosen:
            run.part("bulk", partial(run.bulk, bulk_keys))
        if "large" in chosen:
            run.part("large", run.large)
        if "faults" in chosen:
            run.faults(fault_runs)
    for file in sorted(run.pages):
        click.echo(file.read_text())
        say(f"written to {file}")
    if publish:
        write_summary(reports_in(out) if keep else run.pages)
    if failed := [part for part, errors in found.errors.items() if errors]:
        options = " ".join(f"--part {part}" for part in failed)
        raise click.ClickException(f"The reports list errors. Repeat with: --keep {options}")


def say(text: str) -> None:
    """Print a line of progress."""
    click.echo(f"{time.strftime('%X')} {text}", err=True)


def choose_cases(parts: list[str], names: tuple[str, ...]) -> list[Case]:
    """Return the cases of these parts, and the cases with these names."""
    of_parts = [case for part in parts for case in TABLES.get(part, [])]
    return [case for case in CASES.values() if case in of_parts or case.name in names]


def installed_stores(wanted: list[str], directory: Path, found: Comparison) -> list[str]:
    """Return the names of the stores that are installed, and describe all in the results."""
    installed = []
    for name in wanted:
        with noting(found.notes, f"{name}, not compared"), new_folder(directory) as folder:
            try:
                store = STORES[name](folder)
            except Missing as missing:
                found.notes.append(f"{name}: not compared. {missing}")
                continue
            found.versions[name] = store.version
            found.promises |= {one.name: (one.promise, one.client) for one in store.entrants}
            installed.append(name)
    for note in found.notes:
        say(note)
    return installed


@dataclass
class Run:
    """Measures the parts, each with new stores. A part replaces its earlier results."""

    directory: Path
    out: Path
    found: Comparison
    stores: list[str]
    seconds: float | None
    pages: set[Path] = field(default_factory=set)
    """The reports written so far."""

    def part(self, name: str, work: Callable[[list[str]], None]) -> None:
        """Run ``work``, which takes a list for its errors, and write all results so far."""
        say(f"part {name}")
        errors = self.found.errors[name] = []
        with noting(errors, name):
            work(errors)
        results.save(self.found, self.out)
        files = []
        with noting(errors, "plots"):
            files = self._draw()
        self._write(COMPARISON, page(self.found, files))

    def table(
        self, name: str, cases: list[Case], keys: int, rounds: int, errors: list[str]
    ) -> None:
        """Measure the cases of one table."""
        found = self.found
        seconds = self.seconds or PHASE_S[name]
        found.settings[name] = f"{rounds} rounds, {seconds:g} s per phase, {keys:,} keys"
        found.samples = [one for one in found.samples if CASES[one.case] not in TABLES[name]]
        with ExitStack() as folders:
            table = Rounds(cases, keys=keys, rounds=rounds, seconds=seconds, errors=errors)
            stores = self._new_stores(folders)
            if OURS in self.stores:
                folder = folders.enter_context(new_folder(self.directory))
                stores.append(RingKV(folder, indexed=True))
            found.samples += table.run(stores, say)

    def latency(self, keys: int, calls: int, errors: list[str]) -> None:
        """Measure the percentiles of single calls."""
        self.found.settings["latency"] = f"{calls:,} calls of each kind, {keys:,} keys"
        self.found.latency.clear()
        with ExitStack() as folders:
            self.found.latency += measure_latency(self._new_stores(folders), keys, calls, errors)

    def bulk(self, keys: int, errors: list[str]) -> None:
        """Measure very many keys."""
        seconds = self.seconds or PHASE_S["bulk"]
        self.found.bulk.clear()
        for name, make in BULK_STORES.items():
            if name in self.stores:
                with (
                    noting(errors, f"{name}, very many keys"),
                    new_folder(self.directory) as folder,
                ):
                    self.found.bulk.append(run_bulk(make(folder), keys, seconds, say))

    def large(self, _: list[str]) -> None:
        """Measure one large value."""
        self.found.large.clear()
        with new_folder(self.directory) as folder:
            self.found.large += measure(folder, LARGE_MIB)

    def faults(self, runs: int | None) -> None:
        """Measure the faults, which have a report of their own."""
        errors = self.found.errors["faults"] = []
        self._write(FAULTS, measure_faults(self.directory, self.found.machine, runs, errors, say))

    def _new_stores(self, folders: ExitStack) -> list[Store]:
        return [
            STORES[store](folders.enter_context(new_folder(self.directory)))
            for store in self.stores
        ]

    def _draw(self) -> list[str]:
        files = []
        for name in ("main", "sizes"):
            if samples := [one for one in self.found.samples if CASES[one.case] in TABLES[name]]:
                files += plots.draw(samples, TABLES[name], self.out, name)
        return files

    def _write(self, name: str, text: str) -> None:
        (self.out / name).write_text(text)
        self.pages.add(self.out / name)


if __name__ == "__main__":
    compare()
