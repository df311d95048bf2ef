"""Measure the cost of TLS, for ringkv and for Redis Cluster: `make bench NAME=tls`.

Of each store, a cluster with TLS and one without run at the same time, and the phases alternate
between them. So a ratio compares figures of the same second, and what else the machine does cancels
out.

Then a thousand clients connect at once, each with a handshake and one get. Meanwhile an older
client goes on with its own gets: the slowest of them says how long the newcomers delay others. The
newcomers have a low priority, because their own work on the same CPUs is not the nodes'.
"""

from __future__ import annotations

import asyncio
import os
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from multiprocessing import get_context
from statistics import median
from typing import TYPE_CHECKING, Any, Final

import click

import kvstore
from scripts.common.cluster import CLIENT_TIMEOUT_S
from scripts.common.loops import TASKS
from scripts.common.machine import examine
from scripts.common.runner import measuring
from scripts.compare.cases import CASES, make_load
from scripts.compare.large import redis_seconds, ringkv_seconds
from scripts.compare.processes import stopping
from scripts.compare.ratios import spread
from scripts.compare.redis_cluster import RedisCluster
from scripts.compare.ringkv import RingKV
from scripts.compare.rounds import measure
from scripts.compare.store import Missing

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

STORES: Final[dict[str, tuple[Any, Any]]] = {
    "ringkv": (RingKV, ringkv_seconds),
    "redis": (RedisCluster, redis_seconds),
}
NAMES: Final = (
    *("put", "get", "put_many-100", "get_many-100"),
    *(f"put-{TASKS}-tasks", f"get-{TASKS}-tasks"),
)
KEYS: Final = 10_000
GETS_PER_S: Final = 200
"""The steady load during the storm."""

QUIET_S: Final = 2.0

LOW_PRIORITY: Final = 19
"""The niceness of the new clients."""

STORM: Final = (
    "slowest get, ms",
    "slowest get while {:,} clients connect, ms",
    "until each of them has read a key, s",
)


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--store", "stores", type=click.Choice(list(STORES)), multiple=True)
@click.option("--case", "cases", type=click.Choice(NAMES), multiple=True)
@click.option("--rounds", type=click.IntRange(1), default=5, show_default=True)
@click.option("--seconds", type=float, default=0.4, show_default=True, help="Length of a phase.")
@click.option("--mib", type=int, default=64, show_default=True, help="Size of the large value.")
@click.option("--clients", type=int, default=1_000, show_default=True, help="New ones at once.")
def tls(
    stores: Sequence[str],
    cases: Sequence[str],
    rounds: int,
    seconds: float,
    mib: int,
    clients: int,
) -> None:
    """Measure what TLS costs on this machine."""
    with measuring() as directory:
        click.echo("\n".join([*examine(directory).lines(), ""]))
        show("store", "workload", "without TLS", "with TLS", "TLS leaves", "servers' µs")
        show(*["---"] * 6)
        for name in stores or STORES:
            make, large = STORES[name]
            with ExitStack() as stack:
                try:
                    pair = [make(_folder(directory, name, tls), tls=tls) for tls in (False, True)]
                except Missing as missing:
                    click.echo(f"{name}: not compared. {missing}\n")
                    continue
                for store in pair:
                    stack.enter_context(stopping(store))
                    store.start()
                    store.fill(make_load(CASES["put"], KEYS))
                for case in cases or NAMES:
                    show(name, case, *phases(pair, case, rounds, seconds))
                if clients and name == "ringkv":
                    found = [asyncio.run(storm(store.cluster.url, clients)) for store in pair]
                    for what, figures in zip(STORM, zip(*found, strict=True), strict=True):
                        show(name, what.format(clients), *figures, "", "")
                if mib:
                    up, down = zip(*(rates(pair, large, mib) for _ in range(rounds)), strict=True)
                    show(name, f"upload of {mib} MiB, MiB/s", *compared(up), "")
                    show(name, "download of it", *compared(down), "")


def show(*cells: str) -> None:
    """Print a line of the table."""
    click.echo(f"| {' | '.join(cells)} |")


def _folder(parent: Path, name: str, tls: bool) -> Path:
    folder = parent / f"{name}-{'tls' if tls else 'plain'}"
    folder.mkdir()
    return folder


def phases(pair: Sequence[Any], case: str, rounds: int, seconds: float) -> list[str]:
    """Run a case on both clusters by turns, and return the figures of its line."""
    found = [
        [measure(s, s.entrants[0], CASES[case], KEYS, number, seconds)[0] for s in pair]
        for number in range(rounds)
    ]
    figures = compared([(plain.per_second, secure.per_second) for plain, secure in found])
    cpu_us = [median(sample.servers_cpu_us for sample in of) for of in zip(*found, strict=True)]
    return [*figures, ", ".join(f"{each:,.0f}" for each in cpu_us)]


def rates(pair: Sequence[Any], large: Any, mib: int) -> list[tuple[float, float]]:
    """Upload and download a value to both clusters; return the MiB/s of each direction."""
    seconds = [large(store, mib) for store in pair]
    return [(mib / plain, mib / secure) for plain, secure in zip(*seconds, strict=True)]


def compared(rounds: Sequence[tuple[float, float]]) -> list[str]:
    """Format rates without and with TLS, and what TLS leaves of them."""
    plain, secure = (spread(rates) for rates in zip(*rounds, strict=True))
    left = spread(100 * secure / plain for plain, secure in rounds)
    share = f"{left.median:.0f} % ({left.least:.0f} to {left.most:.0f})"
    return [f"{plain.median:,.0f}", f"{secure.median:,.0f}", share]


async def storm(url: str, clients: int) -> tuple[str, str, str]:
    """Let many clients connect at once, and return the figures for `STORM`."""
    loop = asyncio.get_running_loop()
    latencies_s: list[float] = []
    with ProcessPoolExecutor(1, get_context("spawn"), os.nice, (LOW_PRIORITY,)) as pool:
        await loop.run_in_executor(pool, connect_all, url, 1)  # imports everything
        async with kvstore.connect_async(url, timeout=CLIENT_TIMEOUT_S) as client:

            async def get() -> None:
                begun = time.perf_counter()
                try:
                    await client.get("bench:000000")
                finally:  # also if it still waits in the end
                    latencies_s.append(time.perf_counter() - begun)

            async def go_on() -> None:
                async with asyncio.TaskGroup() as group:
                    while True:
                        group.create_task(get())
                        await asyncio.sleep(1 / GETS_PER_S)

            steady = asyncio.create_task(go_on())
            await asyncio.sleep(QUIET_S)
            quiet_ms = 1_000 * max(latencies_s)
            latencies_s.clear()
            seconds = await loop.run_in_executor(pool, connect_all, url, clients)
            steady.cancel()
    return f"{quiet_ms:,.0f}", f"{1_000 * max(latencies_s):,.0f}", f"{seconds:.1f}"


def connect_all(url: str, clients: int) -> float:
    """Connect many clients at once, and return the seconds until each has read a key."""

    async def connect() -> None:
        async with kvstore.connect_async(url, timeout=60, connect_timeout=60) as client:
            await client.get("bench:000000")

    async def run() -> None:
        await asyncio.gather(*(connect() for _ in range(clients)))

    begun = time.perf_counter()
    asyncio.run(run())
    return time.perf_counter() - begun


if __name__ == "__main__":
    tls()
