"""Fsync fails on one node of three: this node exits, and the others continue.

Reads and writes to the page cache still succeed, which makes this worse than a full disk. Without
root, a limit on the size of files makes the write itself fail instead.
"""

import resource
import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import kvstore
from kvstore.cli.local.local_cluster import LocalNode
from tests.support.cluster_processes import (
    SMALL,
    can_stop,
    command,
    held,
    make_cluster,
    states_seen_by,
)
from tests.support.disks import BrittleDisk
from tests.support.waiting import WAIT_S, wait_for

LOST_DISK_STATUS = 74
SLOTS = int(SMALL[-1])
VALUE = "x" * 10_000
WRITES_MAX = 5_000


class FailingDisk(BrittleDisk):
    """The disk of one node, which can be made to fail."""

    def __init__(self, node: LocalNode, ram: Path) -> None:
        super().__init__(node.directory, ram)
        self._node = node
        self.fails_to_sync = self.make()
        """Whether fsync fails, and not the write before it."""

    def fail(self) -> None:
        """Make all later writes fail."""
        if self.fails_to_sync:
            super().fail()
        else:
            assert self._node.process is not None
            resource.prlimit(self._node.process.pid, resource.RLIMIT_FSIZE, (4_096, 4_096))


@contextmanager
def failing_disk(node: LocalNode, ram: Path) -> Iterator[FailingDisk]:
    disk = FailingDisk(node, ram)
    try:
        yield disk
    finally:
        node.stop()
        disk.remove()


@pytest.mark.long
def test_a_node_exits_when_fsync_fails(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path / "nodes", extra=SMALL)
    (tmp_path / "nodes").mkdir(exist_ok=True)
    other, _, bad = cluster.nodes
    with ExitStack() as ends:
        disk = ends.enter_context(failing_disk(bad, tmp_path / "ram"))
        ends.callback(cluster.stop)
        cluster.start()
        cluster.wait_ready(WAIT_S)
        db = ends.enter_context(kvstore.connect(cluster.url, timeout=60))
        stored = {f"before:{n}": VALUE for n in range(100)}
        db.put_many(stored)
        disk.fail()
        assert bad.process is not None
        for n in range(WRITES_MAX):
            db.put(f"k{n}", VALUE)  # no caller sees an error
            stored[f"k{n}"] = VALUE
            if bad.process.poll() is not None:
                break
        assert bad.process.wait() == LOST_DISK_STATUS
        assert "the disk failed; this node stops" in bad.log_tail()
        db.put("after", VALUE)
        stored["after"] = VALUE
        assert db.get_many(list(stored)) == stored, "the others have every acknowledged write"
        wait_for(lambda: states_seen_by(cluster, 0)["n3"] == "dead", "the others see it dead")
        assert "n3 is dead" in command("status", url=f"kv://{other.address}").stdout
        if disk.fails_to_sync:
            cluster.start_node(bad)
            assert bad.process.wait() != 0, "it does not start with this disk again"
            # The disk may also fail when the node marks it as lost.
            marked = "counts as lost" in bad.log_tail()
            assert marked or "the space on its disk, or choose another directory" in bad.log_tail()
        bad.directory = tmp_path / "new"
        bad.start(["--join", other.address, "--replace", bad.name], [])
        wait_for(lambda: held(bad) == SLOTS, "it has copies from the others")
        wait_for(lambda: can_stop(cluster, "n1"), "the last members have changed")
        other.signal(signal.SIGKILL)
        assert db.get_many(list(stored)) == stored
