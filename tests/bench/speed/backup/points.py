"""Measure continuous backups, as a part of `tests.bench.speed.backup`.

The cost of a point is measured with the backup's rounds in this process, so that the start of a
command is not counted. The effect on writers is measured with the real command.
"""

import asyncio
import os
import random
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

import click
import msgspec

import kvstore
from kvstore.backup.continuous.writer import Writer
from kvstore.backup.copying import back_up
from kvstore.backup.folders.opening import open_folder
from kvstore.backup.formats.deltas import Delta, Point, encode_delta
from kvstore.backup.history import History
from kvstore.cli.local.local_cluster import LocalCluster
from kvstore.client.address import parse_url
from kvstore.cluster.limits import FOUNDING_SLOT_COUNT_DEFAULT
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.records import VERSION_BYTES, encode_record
from tests.bench.common.figures import cpu_s

EVERY_S: Final = 10
ROUNDS: Final = 10
CHANGED_KEYS: Final = 1_000
VALUE_BYTES: Final = 100
WRITERS: Final = 32
CHAIN_CHANGES: Final = 100
"""The changes in each point of the long chain."""


class Cost(NamedTuple):
    """What one round or backup costs on average. The CPU time includes that of the nodes."""

    cpu_s: float
    files: float
    size_bytes: float

    def __str__(self) -> str:
        files = "1 file" if self.files == 1 else f"{self.files:g} files"
        return f"{files}, {self.size_bytes / 1_000:,.0f} kB, {self.cpu_s:.3f} s of CPU"


def new_value() -> str:
    """Return random hexadecimal text, which compresses to about half of its size."""
    return os.urandom(VALUE_BYTES // 2).hex()


def _sizes(path: Path) -> dict[Path, int]:
    return {file: file.stat().st_size for file in path.rglob("*") if file.is_file()}


class Workload(NamedTuple):
    """A cluster with the keys ``key:0`` and up, of which random ones are changed."""

    cluster: LocalCluster
    keys: int

    async def point_costs(self, path: Path) -> tuple[Cost, Cost]:
        """Return the cost of a round after `CHANGED_KEYS` changes, and of one without changes."""
        with closing(open_folder(str(path))) as folder, folder.locked():
            writer = Writer(parse_url(self.cluster.url), folder, EVERY_S)
            try:
                await writer.run_round()
                await writer.wait_for_base()
                changed = await self._cost(writer.run_round, path, CHANGED_KEYS, ROUNDS)
                return changed, await self._cost(writer.run_round, path, 0, ROUNDS)
            finally:
                await writer.close()

    async def next_backup_cost(self, path: Path) -> Cost:
        """Return the cost of a second one-off backup, after `CHANGED_KEYS` changes."""
        with closing(open_folder(str(path))) as folder, folder.locked():
            take = partial(back_up, parse_url(self.cluster.url), folder, lambda *_: None)
            await take()
            return await self._cost(take, path, CHANGED_KEYS, rounds=1)

    async def _cost(
        self, take: Callable[[], Awaitable[object]], path: Path, changes: int, rounds: int
    ) -> Cost:
        pids = [node.process.pid for node in self.cluster.nodes if node.process]
        before = _sizes(path)
        used_s = 0.0
        async with kvstore.connect_async(self.cluster.url, timeout=60) as db:
            for _ in range(rounds):
                numbers = random.sample(range(self.keys), changes)
                await db.put_many({f"key:{number}": new_value() for number in numbers})
                begun = time.process_time() + cpu_s(*pids)
                await take()
                used_s += time.process_time() + cpu_s(*pids) - begun
        added = [size for file, size in _sizes(path).items() if file not in before]
        return Cost(used_s / rounds, len(added) / rounds, sum(added) / rounds)

    def write_rates(self, path: Path, seconds: float) -> tuple[float, float]:
        """Return the puts per second beside `backup --every`, and alone before and after it."""
        before = asyncio.run(self._write(seconds / 2))
        options = ["--url", self.cluster.url, "--every", f"{EVERY_S}s", str(path)]
        with subprocess.Popen([sys.executable, "-m", "kvstore", "backup", *options]) as command:
            try:
                while not _has_base(path):
                    if command.poll() is not None:
                        raise click.ClickException("`kvstore backup --every` has failed")
                    time.sleep(0.2)
                asyncio.run(self._write(EVERY_S))  # so that each measured point is of full size
                beside = asyncio.run(self._write(seconds))
            finally:
                command.kill()
        return beside, (before + asyncio.run(self._write(seconds / 2))) / 2

    async def _write(self, seconds: float) -> float:
        until = time.monotonic() + seconds
        async with kvstore.connect_async(self.cluster.url, timeout=60) as db:

            async def write() -> int:
                puts = 0
                while time.monotonic() < until:
                    await db.put(f"key:{random.randrange(self.keys)}", new_value())
                    puts += 1
                return puts

            return sum(await asyncio.gather(*(write() for _ in range(WRITERS)))) / seconds


def _has_base(path: Path) -> bool:
    with closing(open_folder(str(path))) as folder:
        return path.exists() and bool(History(folder).ranges())


def longest_loss_s(path: Path) -> float | None:
    """Return the greatest age that the newest point reached before the next one was stored."""
    with closing(open_folder(str(path))) as folder:
        points = History(folder).points[1:]  # nothing was written during the base
    ages_s = [
        (path / following.name).stat().st_mtime - point.taken_ms / 1_000
        for point, following in pairwise(points)
    ]
    return max(ages_s, default=None)


def extend_chain(path: Path, keys: int, points: int) -> None:
    """Add generated deltas to a folder until it has this many points."""
    with closing(open_folder(str(path))) as folder:
        point = History(folder).points[-1]
    while point.number < points:
        point = Point(point.number + 1, point.taken_ms + 1, os.urandom(8).hex(), parent=point.id)
        rows: dict[int, dict[bytes, bytes]] = {}
        for key in sorted(b"key:%d" % n for n in random.sample(range(keys), CHAIN_CHANGES)):
            record = encode_record(bytes(VERSION_BYTES), msgspec.msgpack.encode(new_value()))
            rows.setdefault(slot_of(key, FOUNDING_SLOT_COUNT_DEFAULT), {})[key] = record
        (path / point.name).write_bytes(encode_delta(point, Delta(rows=rows)))
