"""Measure a node whose data exceeds its memory, on the model of a disk in `slow_disk.c`."""

import asyncio
import os
import random
import struct
import subprocess
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import kvstore
from kvstore.cli.local.local_cluster import LocalCluster
from tests.bench.common.page import table
from tests.bench.size.calls import PAGE_KEYS, key_of, rounded
from tests.bench.size.growth import TIMEOUT_S
from tests.support.local_clusters import new_cluster, running
from tests.support.processes import pid_of, wait_for_compactions

KEYS: Final = 250_000
VALUE_BYTES: Final = 1_000
LATENCIES_MS: Final = (0.1, 1.0)
ROUNDS: Final = 3
ROUND_S: Final = 2.5
PROBE_INTERVAL_S: Final = 0.025
CONTROL: Final = struct.Struct("dd")
"""The file that the model shares: its latency, and the waits of the event loop, in seconds."""


def _any_key() -> str:
    return key_of(random.randrange(KEYS))


WORKLOADS: Final[dict[str, tuple[int, Callable[[kvstore.AsyncClient], Awaitable[object]]]]] = {
    "quiet": (0, lambda _: asyncio.sleep(0)),
    "get, 16 callers": (16, lambda db: db.get(_any_key())),
    "`get_many` of 1,000": (1, lambda db: db.get_many([_any_key() for _ in range(1_000)])),
    "sorted page": (1, lambda db: db.scan_page(ordered=True, start=_any_key(), limit=PAGE_KEYS)),
    "`count` of 1,000": (1, lambda db: db.count(_any_key()[:-3])),
}
"""The number of callers in each workload, and their call."""


class Round(NamedTuple):
    """The figures of one workload on one node."""

    calls_per_s: float
    cached_get_ms: float
    waiting_percent: float


def measure_cold(directory: Path) -> str:
    """Return the table of all workloads and latencies."""
    library = directory / "slow_disk.so"
    model = Path(__file__).with_name("slow_disk.c")
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, model], check=True)
    cluster = new_cluster(directory / "node", "--cache-bytes", "32MiB", nodes=1)
    control = cluster.directory / "disk"
    control.write_bytes(CONTROL.pack(0, 0))
    cluster.nodes[0].variables = {"LD_PRELOAD": str(library), "SLOW_DISK": str(control)}
    with running(cluster):
        _fill(cluster)
        lines = [
            [f"{latency_ms:g} ms", name, *_medians(cluster, name, latency_ms)]
            for latency_ms in LATENCIES_MS
            for name in WORKLOADS
        ]
    headings = ["a read", "workload", "calls a second", "cached get, ms", "waiting, %"]
    return table(headings, lines)


def _fill(cluster: LocalCluster) -> None:
    with kvstore.connect(cluster.url, timeout=TIMEOUT_S) as db:
        for first in range(0, KEYS, 1_000):
            db.put_many({key_of(first + n): os.urandom(VALUE_BYTES) for n in range(1_000)})
            # Otherwise the number of files, and so the cost of a seek, would depend on timing.
            wait_for_compactions(pid_of(cluster.nodes[0]))


def _medians(cluster: LocalCluster, name: str, latency_ms: float) -> list[str]:
    """Return one cell for each figure of a `Round`, with the median of all rounds."""
    rounds = [asyncio.run(_round(cluster, name, latency_ms)) for _ in range(ROUNDS)]
    return [rounded(median(figures)) for figures in zip(*rounds, strict=True)]


async def _round(cluster: LocalCluster, name: str, latency_ms: float) -> Round:
    callers, call = WORKLOADS[name]
    control = cluster.directory / "disk"
    with control.open("r+b") as file:  # the node has mapped it, so it must not be truncated
        file.write(CONTROL.pack(latency_ms / 1_000, 0))
    begun = time.perf_counter()
    calls = 0
    probes_s: list[float] = []

    async def repeat() -> None:
        nonlocal calls
        while time.perf_counter() < begun + ROUND_S:
            await call(db)
            calls += 1

    async def probe(delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        sent = time.perf_counter()
        await other.get(key_of(0))
        probes_s.append(time.perf_counter() - sent)

    async with (
        kvstore.connect_async(cluster.url, timeout=TIMEOUT_S) as db,
        kvstore.connect_async(cluster.url, timeout=TIMEOUT_S) as other,
    ):
        probes = [probe(n * PROBE_INTERVAL_S) for n in range(int(ROUND_S / PROBE_INTERVAL_S))]
        await asyncio.gather(*probes, *(repeat() for _ in range(callers)))
        seconds = time.perf_counter() - begun
    _, waited_s = CONTROL.unpack(control.read_bytes())
    return Round(calls / seconds, 1_000 * median(probes_s), 100 * waited_s / seconds)
