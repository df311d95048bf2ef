"""Measure how long a node with many keys needs to return, and how much the others send it.

The bytes are those that all nodes sent to each other (``kvstore_peer_sent_bytes_total``), from the
start of the returning node until nothing more is sent. They include the content and all messages
about it. They are compared with the keys and records that the node has missed.
"""

import re
import signal
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import count
from random import randbytes
from typing import Final

import psutil

import kvstore
from kvstore.cli.local.local_cluster import LocalCluster, LocalNode
from kvstore.cluster.records import VERSION_BYTES
from kvstore.errors import KVError
from tests.bench.faults.scenarios import BACK_TIMEOUT_S, restart, wait_back

BATCH_KEYS: Final = 2_000
VALUE_BYTES: Final = 98
"""100 bytes when packed. Values are random, because nodes compress what they send."""

RECORD_BYTES: Final = 6 + VERSION_BYTES + VALUE_BYTES + 2
"""See `cluster.records`."""

STILL_S: Final = 1.0
MIB: Final = 1_048_576


@dataclass(frozen=True)
class Return:
    """The return of a node that has missed writes."""

    name: str
    writes: int
    missed_bytes: int
    sent_bytes: int
    seconds: float
    rss_mib: float


def fill(cluster: LocalCluster, keys: int) -> None:
    """Store this number of keys."""
    write(cluster, (f"key:{number:07d}" for number in range(keys)))


def write(cluster: LocalCluster, keys: Iterable[str]) -> tuple[int, int]:
    """Write each key once. Return the number of keys, and the bytes of all keys and records."""
    written = size = 0
    with kvstore.connect(cluster.url, timeout=60) as client:
        for some in _batches(keys):
            client.put_many({key: randbytes(VALUE_BYTES) for key in some})
            written += len(some)
            size += sum(len(key) + RECORD_BYTES for key in some)
    return written, size


def serves_after_s(cluster: LocalCluster, node: LocalNode) -> float:
    """Kill a node, start it, and return the seconds until it answers reads of many slots."""
    node.signal(signal.SIGKILL)
    assert node.process is not None
    node.process.wait()
    begin = time.monotonic()
    cluster.start_node(node)
    with kvstore.connect(node.url, timeout=BACK_TIMEOUT_S) as client:
        keys = [f"key:{number:07d}" for number in range(BATCH_KEYS)]
        while True:
            try:
                assert len(client.get_many(keys)) == len(keys)
            except KVError:
                continue
            return time.monotonic() - begin


def missed(cluster: LocalCluster, node: LocalNode, name: str, keys: Iterable[str]) -> Return:
    """Stop a node, write the keys, start it again, and measure what its return takes."""
    node.signal(signal.SIGTERM)
    assert node.process is not None
    node.process.wait()
    writes, size = write(cluster, keys)
    before = {other.name: sent_bytes(other) for other in cluster.nodes if other is not node}
    begin = time.monotonic()
    restart(cluster, node)
    wait_back(cluster)
    sent, still_since = -1.0, time.monotonic()
    while time.monotonic() - still_since < STILL_S:
        now = sum(sent_bytes(other) - before.get(other.name, 0) for other in cluster.nodes)
        if now > sent + 10_000:  # idle nodes send less than this
            sent, still_since = now, time.monotonic()
        time.sleep(0.1)
    rss = psutil.Process(node.process.pid).memory_info().rss / MIB
    return Return(name, writes, size, int(sent), still_since - begin, rss)


def sent_bytes(node: LocalNode) -> float:
    """Read the node's counter of sent bytes; 0 while the node does not answer."""
    try:
        with node.open("/metrics", 10) as answer:
            text = answer.read().decode()
    except OSError:
        return 0.0
    found = re.search(r"^kvstore_peer_sent_bytes_total (\S+)$", text, re.MULTILINE)
    assert found is not None
    return float(found[1])


def keys_of_few_slots(writes: int, slots: int, keys_each: int) -> Iterator[str]:
    """Yield keys for many writes to a few keys in a few slots: far more than a key log holds."""
    for number in count():
        if number == writes:
            return
        yield f"{{few:{number % slots}}}:{number // slots % keys_each}"


def _batches(keys: Iterable[str]) -> Iterator[list[str]]:
    batch: list[str] = []
    for key in keys:
        batch.append(key)
        if len(batch) == BATCH_KEYS:
            yield batch
            batch = []
    if batch:
        yield batch
