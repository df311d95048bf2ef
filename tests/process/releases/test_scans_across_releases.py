"""Absent keys and `tx.scan` beside a node of release 0.6, after its upgrade, and in a backup."""

import subprocess
import sys
from functools import partial

import pytest

import kvstore
from scripts.common.cluster import running
from scripts.common.earlier_release import RELEASE_0_6, running_from
from tests.support.cluster_processes import make_cluster
from tests.support.releases import source_of
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long

TAGS = [f"{{{n}}}" for n in range(12)]


def count_into(key, prefix, tx):
    tx.put(key, len(tx.scan(prefix)))


def test_a_scan_works_or_fails_clearly_until_all_nodes_are_upgraded(tmp_path):
    def commits(key, prefix):
        db.delete(key)
        try:
            db.transact(partial(count_into, key, prefix))
        except kvstore.BadRequest as error:
            if "upgrade all nodes" not in str(error):
                raise
            assert db.get(key) is None
            return False
        return True

    cluster = make_cluster(tmp_path / "nodes", 2, ["--slot-count", "8"])
    old = cluster.nodes[0]
    old.prefix = running_from(source_of(RELEASE_0_6, tmp_path / "source"))
    with running(cluster), kvstore.connect(cluster.url, timeout=WAIT_S) as db:
        db.put_many({"seat:b": 2, "seat:a": 1})
        wait_for(lambda: not commits("total", "seat:"), "the old node refuses a scan")
        wait_for(
            lambda: any(
                commits(tag, tag) and not all(commits(key, tag) for key in TAGS) for tag in TAGS
            ),
            "the old node refuses the commit after a scan at the new one",
        )
        assert db.transact(lambda tx: [tx.get(tag + "absent") for tag in TAGS]) == [None] * 12
        old.stop()
        old.prefix = []
        cluster.start_node(old)
        cluster.wait_ready(WAIT_S)
        assert commits("total", "seat:")
        command = ["-m", "kvstore", "backup", tmp_path / "backup", "--url", cluster.url]
        subprocess.run([sys.executable, *command], check=True, timeout=WAIT_S)
    with kvstore.open(tmp_path / "backup", read_only=True) as backup:
        found = backup.transact(lambda tx: (tx.get("absent"), tx.scan("seat:"), tx.get("total")))
        assert found == (None, [("seat:a", 1), ("seat:b", 2)], 2)
        with pytest.raises(kvstore.BadRequest, match="can only be read"):
            backup.transact(partial(count_into, "total", "seat:"))
