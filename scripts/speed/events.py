"""Single events in the life of a cluster: an import, the death of a node, and a node that joins.

An event returns its number of keys or slots, by which its CPU time is divided.
One cluster goes through all events: `load` fills it, `takeover` kills node 3 and reads a key of
every slot, and `join` adds a fourth node.
"""

from __future__ import annotations

import random
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgpack

import kvstore
from kvstore.cluster.placement.slots import slot_of
from scripts.common.cluster import leaders
from scripts.common.figures import MIB
from scripts.common.loops import PhaseFailed
from scripts.faults.moves import wait_moved
from scripts.faults.scenarios import restart, wait_back

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from kvstore.cli.local.local_cluster import LocalCluster, LocalNode

    Sampler = Callable[[list[int], Callable[[], None]], None]
    """Samples these processes while it calls the function."""

VALUE_BYTES: Final = 100
TIMEOUT_S: Final = 60.0
POLL_S: Final = 0.05
SEED: Final = 7


def write_import(path: Path, entries: Iterable[tuple[str, bytes]]) -> None:
    """Write a file for `kvstore load`."""
    with path.open("wb") as file:
        for key, value in entries:
            file.write(msgpack.packb({"key": key, "value": value}))


def run_load(url: str, path: Path) -> None:
    """Import the file with `kvstore load`, which counts a row when it is durable on a quorum.

    Raises:
        PhaseFailed: The command failed. The message has its stderr.
    """
    command = [sys.executable, "-m", "kvstore", "load", "--url", url, "--timeout", str(TIMEOUT_S)]
    done = subprocess.run(
        [*command, "--restart", str(path)], capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise PhaseFailed(f"kvstore load failed: {done.stderr}")


def values() -> Iterator[bytes]:
    """Yield different values without end, the same ones in every run.

    Equal values would compress well and flatter the figures.
    """
    rng = random.Random(SEED)
    noise = rng.randbytes(4 * MIB)
    while True:
        start = rng.randrange(len(noise) - VALUE_BYTES)
        yield noise[start : start + VALUE_BYTES]


class Events:
    """A cluster that goes through the events in the order of `NAMES`."""

    NAMES: Final = ("load", "takeover", "join")

    def __init__(self, cluster: LocalCluster, key_count: int) -> None:
        self.cluster = cluster
        self._keys = [f"event:{number:08}" for number in range(key_count)]

    def run(self, name: str, sample: Sampler) -> int:
        """Run the event with this name while a sampler watches the nodes."""
        happen: Callable[[Sampler], int] = getattr(self, name)
        return happen(sample)

    def load(self, sample: Sampler) -> int:
        """Import all keys with `kvstore load`."""
        with tempfile.TemporaryDirectory(prefix="ringkv-import-") as made:
            path = Path(made) / "import.msgpack"
            write_import(path, zip(self._keys, values(), strict=False))
            sample(self._pids(), lambda: run_load(self.cluster.url, path))
        return len(self._keys)

    def takeover(self, sample: Sampler) -> int:
        """Kill node 3 and read a key of every slot in one call; then start the node again."""
        victim = self.cluster.nodes[2]
        wait_back(self.cluster)
        count = len(leaders(self.cluster))
        of_slot = {slot_of(key.encode(), count): key for key in self._keys}
        led = self._slots("slots_led", victim)
        assert victim.process is not None
        survivors = [pid for pid in self._pids() if pid != victim.process.pid]
        with kvstore.connect(self.cluster.url, timeout=TIMEOUT_S) as client:
            client.get_many(of_slot.values())  # connects, and learns the primaries

            def happen() -> None:
                victim.signal(signal.SIGKILL)
                client.get_many(of_slot.values())

            sample(survivors, happen)
        restart(self.cluster, victim)
        wait_back(self.cluster)
        return led

    def join(self, sample: Sampler) -> int:
        """Add a fourth node, and wait until no slot is moving any more."""
        node = self.cluster.add_node()
        wait_for(lambda: node.fetch("/health/ready") is not None, f"{node.name} to serve")

        def happen() -> None:
            wait_for(lambda: self._slots("slots_held", node) > 0, f"{node.name} to be given slots")
            wait_moved(self.cluster)

        sample(self._pids(), happen)
        return self._slots("slots_held", node)

    def _slots(self, figure: str, node: LocalNode) -> int:
        """Ask the first node for a figure about this node; 0 if it does not know the node."""
        document = self.cluster.nodes[0].fetch("/v1/cluster") or {"nodes": []}
        return sum(one[figure] for one in document["nodes"] if one["name"] == node.name)

    def _pids(self) -> list[int]:
        return [node.process.pid for node in self.cluster.nodes if node.process is not None]


def wait_for(condition: Callable[[], bool], what: str) -> None:
    """Wait until a condition is true.

    Raises:
        PhaseFailed: It was not true within a minute.
    """
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise PhaseFailed(f"waited {TIMEOUT_S:g} s for {what}")
        time.sleep(POLL_S)
