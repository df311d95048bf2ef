"""More nodes fail at once than the copies of a key can replace."""

import pytest

import kvstore
from kvstore.cli.local.local_cluster import LocalCluster
from kvstore.errors import KVError
from tests.support.cluster_processes import kill, kill_and_start_all


@pytest.mark.long
def test_acknowledged_writes_survive_when_all_nodes_are_killed(fresh: LocalCluster) -> None:
    with kvstore.connect(fresh.url, timeout=60) as db:
        written = {f"k:{n}": n for n in range(2_000)}
        db.put_many(written)
        kill_and_start_all(fresh)
        assert db.get_many(list(written)) == written
        assert db.incr("k:5") == 6


@pytest.mark.long
def test_calls_fail_without_a_quorum(fresh: LocalCluster) -> None:
    with kvstore.connect(fresh.url, timeout=60) as db:
        db.put("k", 1)
        for node in fresh.nodes[1:]:
            kill(node)
        with pytest.raises(KVError):
            db.put("k", 2, timeout=1.5)
        with pytest.raises(KVError):  # not an old value, and not "no such key"
            db.get("k", timeout=1.5)
        for node in fresh.nodes[1:]:
            fresh.start_node(node)
        assert db.get("k") in (1, 2)
