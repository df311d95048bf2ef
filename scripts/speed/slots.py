"""Compare clusters with few and with many slots: `make bench NAME=slots`.

The clusters run side by side, and get the same work in turn. Each figure is CPU time of all nodes
or a size, so it depends little on what else the machine does. Those of calls are medians of rounds.
"""

from __future__ import annotations

import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack, contextmanager
from statistics import median
from typing import TYPE_CHECKING, Final

import click

import kvstore
from scripts.common.cluster import CLIENT_TIMEOUT_S, new_cluster, running
from scripts.common.figures import MIB, columns, cpu_s
from scripts.common.loops import repeat
from scripts.common.machine import examine
from scripts.common.runner import measuring
from scripts.faults.moves import wait_moved
from scripts.faults.scenarios import restart, wait_back
from scripts.speed.events import values, wait_for
from scripts.speed.phases import PHASES, Target, shuffled_keys

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from kvstore.cli.local.local_cluster import LocalCluster
    from scripts.common.figures import Timing

COUNTS: Final = (256, 1_024, 4_096)
CHANGED_KEYS: Final = (10, 1_000)
"""Keys that change between two backups."""
MISSED_KEYS: Final = 20_000
"""Keys that are written while a node is down."""


def start_watch(target: Target, seconds: float) -> Timing:
    """Start a watch of all slots, and close it."""
    return repeat(lambda: target.client.watch("bench:").close(), seconds)


CALLS: Final[dict[str, Callable[[Target, float], Timing]]] = {
    **{name: phase for name, phase in PHASES.items() if name.startswith(("put", "get", "scan"))},
    "start of a watch": start_watch,
}


class Side:
    """One of the clusters, and its figures."""

    def __init__(self, cluster: LocalCluster, target: Target) -> None:
        self.cluster = cluster
        self.target = target
        self.figures: defaultdict[str, list[float]] = defaultdict(list)
        self._values = values()

    def call(self, name: str, seconds: float) -> None:
        """Make one kind of call for some time."""
        before = self._cpu_s()
        operations = CALLS[name](self.target, seconds).operations
        self.figures[f"{name}, us"].append(self._used_s(before) * 1e6 / operations)

    def fill(self) -> None:
        """Store all keys."""
        with self._measured("import"):
            self._write(len(self.target.keys))

    def back_up(self) -> None:
        """Take a backup, and further ones after some keys have changed."""
        folder, size_bytes = self.target.directory / "backups", 0
        for changed in (0, *CHANGED_KEYS):
            self._write(changed)
            name = f"backup after {changed:,} writes" if changed else "first backup"
            command = [sys.executable, "-m", "kvstore", "backup", "--url", self.cluster.url]
            with self._measured(name):
                subprocess.run([*command, folder], check=True, capture_output=True)
            before_bytes = size_bytes
            size_bytes = sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())
            self.figures[f"{name}, MiB"].append((size_bytes - before_bytes) / MIB)

    def restart(self) -> None:
        """Stop a node, write without it, and let it catch up."""
        node = self.cluster.nodes[2]
        node.stop()
        self._write(MISSED_KEYS)
        with self._measured(f"restart after {MISSED_KEYS:,} writes"):
            restart(self.cluster, node)
            wait_back(self.cluster)

    def join(self) -> None:
        """Add a fourth node."""
        with self._measured("join"):
            node = self.cluster.add_node()
            wait_for(lambda: node.name in self.cluster.members(), f"{node.name} to join")
            wait_back(self.cluster)
            wait_moved(self.cluster)

    def _write(self, count: int) -> None:
        entries = zip(self.target.keys[:count], self._values, strict=False)
        self.target.client.put_many(dict(entries))

    @contextmanager
    def _measured(self, name: str) -> Iterator[None]:
        before = self._cpu_s()
        yield
        self.figures[f"{name}, s"].append(self._used_s(before))

    def _used_s(self, before: dict[int, float]) -> float:
        return sum(seconds - before.get(pid, 0.0) for pid, seconds in self._cpu_s().items())

    def _cpu_s(self) -> dict[int, float]:
        processes = [node.process for node in self.cluster.nodes if node.state == "running"]
        return {p.pid: cpu_s(p.pid) for p in processes if p}


@click.command()
@click.option("--count", "counts", type=int, multiple=True, default=COUNTS, show_default=True)
@click.option("--rounds", type=click.IntRange(1), default=5, show_default=True)
@click.option("--seconds", type=float, default=1.0, show_default=True, help="Length of a phase.")
@click.option("--keys", type=int, default=100_000, show_default=True, help="Number of stored keys.")
def bench_slots(counts: tuple[int, ...], rounds: int, seconds: float, keys: int) -> None:
    """Compare clusters of three nodes with different numbers of slots."""
    with measuring() as directory, ExitStack() as stack:
        click.echo("\n".join(examine(directory).lines()))
        sides = [_start(stack, directory / str(count), count, keys) for count in counts]
        for side in sides:
            side.fill()
        for name in [*CALLS] * rounds:
            for side in sides:
                side.call(name, seconds)
        for event in (Side.back_up, Side.restart, Side.join):
            for side in sides:
                event(side)
    lines = [["", *(f"{count:,} SLOTS" for count in counts)]]
    names = sides[0].figures
    lines += [[name, *(f"{median(side.figures[name]):,.2f}" for side in sides)] for name in names]
    click.echo(columns(lines))
    click.echo("\nus: CPU time of all nodes for a key, a scan or a watch. s: for the whole event.")


def _start(stack: ExitStack, directory: Path, count: int, keys: int) -> Side:
    cluster = new_cluster(directory, "--slot-count", str(count), more=1)
    stack.enter_context(running(cluster))
    client = stack.enter_context(kvstore.connect(cluster.url, timeout=CLIENT_TIMEOUT_S))
    return Side(cluster, Target(client, cluster.url, "", directory, shuffled_keys(keys)))


if __name__ == "__main__":
    bench_slots()
