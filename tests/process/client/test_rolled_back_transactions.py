"""A blocking client outlives a rollback of its cluster, after which positions repeat."""

import shutil

import pytest

import kvstore
from tests.support.cluster_processes import kill, make_cluster
from tests.support.local_clusters import running
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.long


def test_reads_are_consistent_after_a_rollback(tmp_path):
    def restore():
        shutil.rmtree(node.directory)
        shutil.copytree(tmp_path / "image", node.directory)
        node.start(["--founders", node.address, "--restored"], cluster.extra)
        cluster.wait_ready(WAIT_S)

    def write(value):
        with kvstore.connect(cluster.url, timeout=WAIT_S) as other:
            other.batch({"{t}a": value, "{t}b": value})

    def read_around_a_write(tx):
        first = tx.get("{t}a")
        if first == 0:
            with tx.outside():
                write(1)
        return first, tx.get("{t}b")

    cluster = make_cluster(tmp_path / "nodes", 1, ["--slot-count", "16"])
    (node,) = cluster.nodes
    with running(cluster), kvstore.connect(cluster.url, timeout=WAIT_S) as db:
        write(0)
        kill(node)
        shutil.copytree(node.directory, tmp_path / "image")
        restore()
        for value in range(10, 15):
            write(value)
            assert db.transact(read_around_a_write) == (value, value)
        kill(node)
        restore()
        assert db.transact(read_around_a_write) == (1, 1)
