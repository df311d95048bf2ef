"""Compare with Redis Cluster and etcd in YCSB's workloads A to F: `make bench NAME=ycsb`."""

from __future__ import annotations

import time
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
from rich.console import Console

from scripts.common.loops import TASKS, in_tasks
from scripts.common.machine import examine
from scripts.common.runner import dir_option, measuring
from scripts.compare.__main__ import make_stores
from scripts.compare.cases import Case
from scripts.compare.etcd import Etcd
from scripts.compare.redis_cluster import RedisCluster
from scripts.compare.report import HEADINGS, Comparison, conditions, rows, table
from scripts.compare.ringkv import RingKV
from scripts.compare.rounds import run_rounds
from scripts.compare.ycsb_clients import REDIS_INDEX, connect_etcd, connect_redis, connect_ringkv
from scripts.compare.ycsb_workloads import RECORD_BYTES, SORTED, WORKLOADS, Workload

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable
    from contextlib import AbstractAsyncContextManager

    from scripts.common.figures import Timing
    from scripts.common.loops import Call
    from scripts.compare.store import Entrant, Load, Store
    from scripts.compare.ycsb_workloads import YcsbClient

    Connect = Callable[[], AbstractAsyncContextManager[YcsbClient]]

STORE_NAMES: Final = ["ringkv", "redis", "etcd"]
CASES: Final = [Case(name, name, RECORD_BYTES, zipf=True) for name in WORKLOADS]
COLUMNS: Final = ["workload", "store", "per second", "p50 ms", "p99 ms", "ringkv is"]
"""Without CPU time: it includes the calls that connect, which are many for a slow, short phase."""

INTRODUCTION: Final = f"""\
# YCSB, compared with Redis Cluster and etcd

Written by `make bench NAME=ycsb`, with the stores and rounds of the [comparison](comparison.md).
These are YCSB's core workloads, run by {TASKS} tasks of one Python client, not by its Java program.
A record is one value of {RECORD_BYTES:,} bytes. The popularity of keys is zipfian.
etcd is asked through gRPC.

- **A**: 50 % reads, 50 % updates. **B**: 95 % reads, 5 % updates. **C**: only reads.
- **D**: 95 % reads, mostly of the newest keys, and 5 % inserts.
- **E**: 95 % scans of 1 to 100 keys, and 5 % inserts. Its keys have one `{{tag}}`, so in ringkv and
  Redis one node serves all of them. Redis has their names in a sorted set, and a scan is
  `ZRANGEBYLEX` and `MGET`.
- **F**: 50 % reads, and 50 % reads that are followed by a write without a condition.

A figure is the median of the rounds. *ringkv is* is its throughput divided by theirs. A scan is
one operation.
"""


class YcsbStore:
    """A `Store` whose phases are the workloads, and which also has the keys for scans."""

    keeps = True

    def __init__(self, store: Store) -> None:
        self._store = store
        self.name, self.version = store.name, store.version

    @property
    def pids(self) -> list[int]:
        """The ids of the store's processes."""
        return self._store.pids

    @property
    def entrants(self) -> list[Entrant]:
        """The entrants of the store that have a client for the workloads."""
        clients = self._clients()
        return [
            replace(one, phases={name: partial(run, name, clients[one.name]) for name in WORKLOADS})
            for one in self._store.entrants
            if one.name in clients
        ]

    def start(self) -> None:
        """Start the store."""
        self._store.start()

    def stop(self) -> None:
        """Stop the store."""
        self._store.stop()

    def fill(self, load: Load) -> None:
        """Store every key as it is, and once more for scans."""
        keys = [SORTED + key for key in load.stored]
        self._store.fill(replace(load, stored=[*load.stored, *keys]))
        if isinstance(self._store, RedisCluster):
            self._store.client.zadd(REDIS_INDEX, dict.fromkeys(keys, 0))

    def _clients(self) -> dict[str, Connect]:
        match store := self._store:
            case RingKV():
                return {"ringkv": partial(connect_ringkv, store)}
            case RedisCluster():
                return {
                    "redis": partial(connect_redis, store, waits=False),
                    "redis + WAIT 1": partial(connect_redis, store, waits=True),
                }
            case _:
                assert isinstance(store, Etcd)
                return {"etcd": partial(connect_etcd, store)}


def run(name: str, connect: Connect, load: Load, seconds: float) -> Timing:
    """Run a workload for so many seconds."""

    @asynccontextmanager
    async def calling() -> AsyncIterator[Call]:
        async with connect() as client:
            yield Workload(name, client, load).call

    return in_tasks(calling(), seconds)


def page(found: Comparison) -> str:
    """Format the page in Markdown."""
    promises = table(["store", "an answer means"], ([e.name, e.promise] for e in found.entrants))
    lines = (dict(zip(HEADINGS, row, strict=True)) for row in rows(CASES, found.samples))
    figures = table(COLUMNS, ([line[name] for name in COLUMNS] for line in lines))
    return "\n".join([INTRODUCTION, *conditions(found), promises, figures])


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--rounds", type=click.IntRange(1, 100), default=3, show_default=True)
@click.option(
    "--seconds",
    type=click.FloatRange(min=0, min_open=True),
    default=0.7,
    show_default=True,
    help="Length of a phase.",
)
@click.option("--keys", type=click.IntRange(1_000, 50_000), default=10_000, show_default=True)
@click.option(
    "--out",
    type=click.Path(dir_okay=False, path_type=Path),
    default=Path("docs/benchmarks/ycsb.md"),
    show_default=True,
    help="File for the page.",
)
@dir_option
def main(rounds: int, seconds: float, keys: int, out: Path, parent: Path | None) -> None:
    """Run YCSB's workloads A to F on ringkv, a Redis Cluster and etcd."""
    begun = time.monotonic()
    with measuring(parent) as directory, Console(stderr=True).status("starting") as status:
        settings = f"{rounds} rounds, {seconds:g} s per phase, {keys:,} keys"
        found = Comparison(examine(directory), settings)
        stores = [YcsbStore(store) for store in make_stores(STORE_NAMES, directory, found)]
        found.entrants = [entrant for store in stores for entrant in store.entrants]
        found.samples, problems = run_rounds(stores, CASES, keys, rounds, seconds, status.update)
    found.notes += problems
    found.settings += f"; {time.monotonic() - begun:.0f} s in all"
    text = page(found)
    out.parent.mkdir(parents=True, exist_ok=True)
    out.write_text(text, encoding="utf-8")
    click.echo(text)


if __name__ == "__main__":
    main()
