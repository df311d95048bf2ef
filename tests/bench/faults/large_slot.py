"""Measure full copies of one large slot under load, also with broken links and a new primary.

The cluster has one slot. Half of its bytes are ordinary values, and half are large values; all are
random, because nodes compress what they send. The third node is stopped until it has missed more
than the key log holds. Then it returns, while a client writes to the slot.
"""

import signal
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from random import randbytes
from typing import Final

import psutil

import kvstore
from kvstore.cli.local.local_cluster import LocalCluster, LocalNode
from kvstore.errors import KVError, Unavailable
from tests.bench.faults.relay import RelayedNode
from tests.support.local_clusters import running

MB: Final = 1_000_000
MIB: Final = 1_048_576

SETTINGS: Final = ("--slot-count", "1", "--key-log-bytes", "1MiB", "--scrub-bytes-per-s", "0")
"""With a small key log, few missed writes make a full copy necessary."""

VALUE_BYTES: Final = 2_000
STEP_BYTES: Final = 4 * MB
"""The slot grows by one large value of half this size, and as many bytes in ordinary values."""

MISSED_BATCHES: Final = 600
MISSED_S_MIN: Final = 3.0
"""The missed writes last this long, because a primary may trim its key log only once a second."""

BATCH_KEYS: Final = 64
WRITER_REST_S: Final = 0.005
POLL_S: Final = 0.2
TIMEOUT_S: Final = 600.0

CASES: Final = (("no fault", 0, False), ("a break", 1, False), ("4 breaks, new primary", 4, True))
"""The name, the number of broken connections, and whether the primary is killed."""


@dataclass
class Usage:
    """What the nodes have used during a copy, by node name."""

    cpu_s: dict[str, float] = field(default_factory=dict)
    peak_bytes: dict[str, int] = field(default_factory=dict)
    _first_cpu_s: dict[str, float] = field(default_factory=dict)

    def sample(self, nodes: Sequence[LocalNode]) -> None:
        """Read the CPU time and the memory of the nodes that run."""
        for node in nodes:
            assert node.process is not None
            with suppress(psutil.Error):  # it was killed
                process = psutil.Process(node.process.pid)
                cpu_s = sum(process.cpu_times()[:2])
                self.cpu_s[node.name] = cpu_s - self._first_cpu_s.setdefault(node.name, cpu_s)
                size = process.memory_info().rss
                self.peak_bytes[node.name] = max(size, self.peak_bytes.get(node.name, 0))


@dataclass(frozen=True)
class Copied:
    """One full copy, from the start of the receiver's process until it has caught up."""

    seconds: float
    received_bytes: int
    longest_write_s: float
    usage: Usage


class LargeSlot:
    """A cluster of three nodes with `SETTINGS`, whose third node receives the copies."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self.receiver = RelayedNode(cluster.nodes[2])
        cluster.nodes[2] = self.receiver
        self.sources = cluster.nodes[:2]
        self.url = "kv://" + ",".join(node.address for node in self.sources)
        self.size_bytes = 0

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the nodes within the block."""
        try:
            with running(self.cluster):
                yield
        finally:
            self.receiver.close()

    def grow_to(self, size_bytes: int) -> None:
        """Add keys until the values of the slot have this size."""
        with kvstore.connect(self.url, timeout=TIMEOUT_S) as client:
            while self.size_bytes < size_bytes:
                count = STEP_BYTES // 2 // VALUE_BYTES
                keys = (f"small:{self.size_bytes}:{number}" for number in range(count))
                client.put_many({key: randbytes(VALUE_BYTES) for key in keys})
                client.put(f"large:{self.size_bytes}", randbytes(STEP_BYTES // 2))
                self.size_bytes += STEP_BYTES

    def leave_behind(self) -> None:
        """Stop the receiver, and write more than the key log holds."""
        self.receiver.stop()
        keys = [f"a key with a name of ordinary length:{number}" for number in range(BATCH_KEYS)]
        with kvstore.connect(self.url, timeout=TIMEOUT_S) as client:
            for number in range(MISSED_BATCHES):
                client.batch(dict.fromkeys(keys, number))
                time.sleep(MISSED_S_MIN / MISSED_BATCHES)

    def copy(self, breaks: int, *, kills_primary: bool) -> Copied:
        """Start the receiver, and measure its copy. The faults are spread evenly over the bytes."""
        receiver = self.receiver
        strikes = [lambda: None] * breaks
        if kills_primary:
            strikes.append(partial(self._primary().signal, signal.SIGKILL))
        receiver.received_bytes = 0
        step_bytes = self.size_bytes / (len(strikes) + 1)
        receiver.faults = [(step_bytes * at, strike) for at, strike in enumerate(strikes, 1)]
        usage = Usage()
        with _writing(self.url) as durations:
            begin = time.monotonic()
            self.cluster.start_node(receiver)
            self.wait_until_caught_up(usage)
            seconds = time.monotonic() - begin
            received_bytes = receiver.received_bytes
        if receiver.faults:
            raise Unavailable(f"{receiver.name} has caught up without a full copy")
        for node in self.sources:
            if node.state != "running":
                self.cluster.start_node(node)
        self.wait_until_caught_up(Usage())
        return Copied(seconds, received_bytes, max(durations), usage)

    def wait_until_caught_up(self, usage: Usage) -> None:
        """Wait until the slot is served, and no running node is behind."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            usage.sample(self.cluster.nodes)
            names = {node.name for node in self.cluster.nodes if node.state == "running"}
            rows = [row for row in self._rows() if row["name"] in names]
            # Two nodes serve the slot only if both are up to date. Of three, any may then stop.
            may_stop = all(row["figures"] and not row["must_stay"] for row in rows)
            if any(row["slots_led"] for row in rows) and (len(names) == 2 or may_stop):
                return
            if time.monotonic() > deadline:
                raise Unavailable(f"the nodes have not caught up after {TIMEOUT_S:g} s")
            time.sleep(POLL_S)

    def _rows(self) -> list[dict[str, object]]:
        """Return the nodes as a running source reports them; none if it does not answer."""
        viewer = next(node for node in self.sources if node.state == "running")
        report = viewer.fetch("/v1/cluster", TIMEOUT_S)
        return report["nodes"] if report else []

    def _primary(self) -> LocalNode:
        leaders: set[object] = set()
        while not leaders:
            leaders = {row["name"] for row in self._rows() if row["slots_led"]}
        return next(node for node in self.sources if node.name in leaders)


@contextmanager
def _writing(url: str) -> Iterator[list[float]]:
    """Write to the slot within the block; the list gets the duration of each write."""
    durations: list[float] = []
    stopping = threading.Event()

    def write() -> None:
        with kvstore.connect(url, timeout=TIMEOUT_S) as client:
            while not stopping.wait(WRITER_REST_S):
                begin = time.monotonic()
                with suppress(KVError):
                    client.put(f"load:{len(durations) % 1_000}", len(durations))
                durations.append(time.monotonic() - begin)

    thread = threading.Thread(target=write, daemon=True)
    thread.start()
    try:
        yield durations
    finally:
        stopping.set()
    thread.join()


HEADINGS: Final = [
    "slot, MB", "faults", "seconds", "sent, MB", "sent ÷ slot", "CPU, s", "longest write, s",
    "source's peak, MiB", "receiver's peak, MiB",
]  # fmt: skip


def measure(cluster: LocalCluster, sizes_mb: Sequence[int]) -> Iterator[list[str]]:
    """Yield the rows of a table with each of `CASES` for each size of the slot."""
    slot = LargeSlot(cluster)
    with slot.running():
        for size_mb in sizes_mb:
            slot.grow_to(size_mb * MB)
            for name, breaks, kills_primary in CASES:
                slot.wait_until_caught_up(Usage())
                slot.leave_behind()
                one = slot.copy(breaks, kills_primary=kills_primary)
                peaks = one.usage.peak_bytes
                ratio = one.received_bytes / slot.size_bytes
                yield [
                    f"{slot.size_bytes // MB:,}",
                    name,
                    f"{one.seconds:.1f}",
                    f"{one.received_bytes / MB:,.0f}",
                    f"{ratio:.2f}",
                    f"{sum(one.usage.cpu_s.values()):.1f}",
                    f"{one.longest_write_s:.2f}",
                    str(max(peaks[node.name] for node in slot.sources) // MIB),
                    str(peaks[slot.receiver.name] // MIB),
                ]
