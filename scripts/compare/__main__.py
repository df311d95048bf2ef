"""Compare ringkv with the stores that people would use instead, in one run: `make bench`.

This script starts every store on free ports of the loopback interface, with its data in a temporary
directory, and stops it again, also when the script itself is stopped. If a store is not installed,
the report names the command that installs it, and the other stores are compared.
"""

from __future__ import annotations

import shutil
import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
from rich.console import Console

from scripts.common.loops import WRK_MISSING
from scripts.common.machine import examine
from scripts.common.runner import dir_option, measuring
from scripts.compare import plots
from scripts.compare.bulk import run_bulk
from scripts.compare.cases import CASES, MAIN, SIZES, YCSB
from scripts.compare.etcd import Etcd
from scripts.compare.faults import measure_faults
from scripts.compare.large import measure
from scripts.compare.memcached import Memcached
from scripts.compare.postgres import Postgres
from scripts.compare.ratios import OURS_ONE_SLOT
from scripts.compare.redis_cluster import RedisCluster
from scripts.compare.report import Comparison, page
from scripts.compare.ringkv import RingKV
from scripts.compare.rounds import run_rounds
from scripts.compare.store import Missing
from scripts.compare.summary import COMPARISON, FAULTS, PAGES, write_summary

if TYPE_CHECKING:
    from collections.abc import Callable

    from scripts.compare.bulk import BulkRow
    from scripts.compare.cases import Case
    from scripts.compare.store import BulkStore, Store

STORES: Final[dict[str, Callable[[Path], Store]]] = {
    "ringkv": RingKV,
    OURS_ONE_SLOT: partial(RingKV, one_slot=True),
    "postgres": Postgres,
    "redis": RedisCluster,
    "etcd": Etcd,
    "memcached": Memcached,
}
BULK_STORES: Final[dict[str, Callable[[Path], BulkStore]]] = {
    "ringkv": RingKV,
    "redis": RedisCluster,
}
PARTS: Final = ("main", "ycsb", "sizes", "bulk", "large", "faults")
LARGE_MIB: Final = 1_024


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--rounds", type=click.IntRange(1, 100), default=5, show_default=True)
@click.option(
    "--seconds",
    type=click.FloatRange(min=0, min_open=True),
    default=0.5,
    show_default=True,
    help="Length of a phase. wrk rounds it up to whole seconds.",
)
@click.option(
    "--part",
    "parts",
    type=click.Choice(PARTS),
    multiple=True,
    help="Run only this part; repeatable. main: 100-byte values; ycsb: YCSB A to F; "
    "sizes: other sizes, and keys of different popularity; bulk: very many keys; "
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
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    default=PAGES,
    show_default=True,
    help="Directory for the pages and plots. With the default, the README is updated too.",
)
@click.option(
    "--fault-runs",
    type=click.IntRange(1),
    default=3,
    show_default=True,
    help="How often each fault hits each store.",
)
@dir_option
def compare(
    rounds: int,
    seconds: float,
    parts: tuple[str, ...],
    names: tuple[str, ...],
    store_names: tuple[str, ...],
    keys: int,
    bulk_keys: int,
    out: Path,
    fault_runs: int,
    parent: Path | None,
) -> None:
    """Compare ringkv with PostgreSQL, Redis Cluster, etcd and memcached on this machine."""
    console = Console(stderr=True)
    begun = time.monotonic()
    chosen = [part for part in PARTS if part in parts or not (parts or names)]
    cases = choose_cases(chosen, names)
    wanted = [name for name in STORES if not store_names or name in store_names]
    with measuring(parent) as directory:
        found = Comparison(
            examine(directory), f"{rounds} rounds, {seconds:g} s per phase, {keys:,} keys"
        )
        if shutil.which("wrk") is None and any(case.needs_wrk for case in cases):
            found.notes.append(WRK_MISSING)
            cases = [case for case in cases if not case.needs_wrk]
        with console.status("examining the machine") as status:
            stores = make_stores(wanted, directory, found)
            if cases and stores:
                samples, problems = run_rounds(stores, cases, keys, rounds, seconds, status.update)
                found.samples += samples
                found.notes += problems
            if "bulk" in chosen:
                found.bulk += many_keys(
                    [store.name for store in stores if store.name in BULK_STORES],
                    *(directory, bulk_keys, seconds, found.notes, status.update),
                )
            if "large" in chosen and not store_names:
                status.update("one large value")
                (place := directory / "large").mkdir()
                found.large += measure(place, LARGE_MIB)
        out.mkdir(parents=True, exist_ok=True)
        if cases or chosen != ["faults"]:
            found.settings += f"; {(time.monotonic() - begun) / 60:.0f} minutes in all"
            write(found, out)
        if "faults" in chosen and not store_names:
            with console.status("faults") as status:
                text = measure_faults(directory, found.machine, fault_runs, status.update)
            (out / FAULTS).write_text(text)
            click.echo(text)
    if out.resolve() == PAGES.resolve():
        write_summary()


def choose_cases(parts: list[str], names: tuple[str, ...]) -> list[Case]:
    """Return the cases of these parts, and the cases with these names."""
    by_part = {"main": MAIN, "ycsb": YCSB, "sizes": SIZES}
    of_parts = [case for part in parts for case in by_part.get(part, [])]
    return [case for case in CASES.values() if case in of_parts or case.name in names]


def make_stores(wanted: list[str], directory: Path, found: Comparison) -> list[Store]:
    """Prepare the stores that are installed, and note the others."""
    stores = []
    for name in wanted:
        place = directory / name
        place.mkdir()
        try:
            store = STORES[name](place)
        except Missing as missing:
            found.notes.append(f"{name}: not compared. {missing}")
            continue
        stores.append(store)
        if store.version not in found.versions:
            found.versions.append(store.version)
        found.entrants += store.entrants
    return stores


def many_keys(
    names: list[str],
    directory: Path,
    keys: int,
    seconds: float,
    notes: list[str],
    say: Callable[[str], None],
) -> list[BulkRow]:
    """Run the part bulk, and note what goes wrong."""
    rows = []
    for name in names:
        place = directory / f"bulk-{name}"
        place.mkdir()
        try:
            rows.append(run_bulk(BULK_STORES[name](place), keys, seconds, say))
        except Exception as error:
            notes.append(f"{name}, very many keys: {error!r}")
        finally:
            shutil.rmtree(place)  # may have gigabytes
    return rows


def write(found: Comparison, out: Path) -> None:
    """Print the page, and write it with its plots."""
    files = []
    try:
        for stem, cases in (("main", MAIN), ("sizes", SIZES)):
            if any(sample.case in {case.name for case in cases} for sample in found.samples):
                of_part = [s for s in found.samples if CASES[s.case] in cases]
                files += plots.draw(of_part, cases, out, stem)
    except ImportError:
        found.notes.append(plots.MISSING)
    text = page(found, files)
    (out / COMPARISON).write_text(text)
    click.echo(text)
    click.echo(f"written to {out / COMPARISON}", err=True)


if __name__ == "__main__":
    compare()
