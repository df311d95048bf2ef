"""The procedure of docs/operate/disaster-recovery.md for a slot with only damaged copies."""

from contextlib import closing
from random import Random

import pytest

import kvstore
from kvstore.storage.engine import Table
from kvstore.storage.keyspace import ABOVE_ALL
from kvstore.storage.rocksdb import RocksEngine
from tests.support.cluster_processes import can_stop, command_here, kill, running_cluster
from tests.support.waiting import WAIT_S, wait_for

VALUES = {f"{{tag}}{n}": Random(n).randbytes(100) for n in range(10)}
VALUES |= {f"other{n}": n for n in range(100)}


def corrupt(node, key):
    with closing(RocksEngine(node.directory / "db")) as engine:
        rows = engine.scan(Table.RECORDS, b"", ABOVE_ALL, limit=1_000)
        ((name, record),) = [row for row in rows if row[0].endswith(key)]
        batch = engine.batch()
        batch.put(Table.RECORDS, name, record[:-1] + bytes([record[-1] ^ 1]))
        engine.write(batch)


def slots_of(node):
    return (node.fetch("/v1/cluster/slots?from=0&limit=16") or {"slots": []})["slots"]


@pytest.mark.long
def test_a_slot_with_only_damaged_copies_comes_back_in_the_same_cluster(tmp_path):
    settings = ["--slot-count", "16", "--scrub-bytes-per-s", "64MiB"]
    with running_cluster(tmp_path, extra=settings) as cluster:
        n1, n2, n3 = cluster.nodes

        def run(*arguments):
            return command_here(*arguments, url=cluster.url)

        def plan():
            return run("accept-loss", "--plan").stdout

        def replace(node, by):
            node.directory.rename(tmp_path / f"old-{node.name}")
            node.start(["--join", by.address, "--replace", node.name], settings)
            wait_for(lambda: has_other_slots(node), "it has its copies of all other slots")

        def has_other_slots(node):
            """Whether all moves have ended, also that of the system slot, except the stuck one."""
            lacking = [s["slot"] for s in slots_of(node) if node.name not in s["members"]]
            if len(lacking) != 1:
                return False
            reports = [each.fetch("/v1/cluster/moves") for each in cluster.nodes]
            if None in reports or len({report["epoch"] for report in reports}) != 1:
                return False
            return all(move["slot"] in lacking for report in reports for move in report["moves"])

        with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
            db.put_many(VALUES)
        wait_for(lambda: can_stop(cluster, "n3"), "all copies are up to date")
        for node in (n3, n2, n1):
            kill(node)
        corrupt(n1, b"{tag}3")
        corrupt(n2, b"{tag}7")
        cluster.start_node(n1)
        cluster.start_node(n2)
        wait_for(lambda: "All remaining copies" in run("status").stdout, "status names the cause")

        replace(n3, n1)
        for node in (n2, n1):
            node.stop()
            replace(node, n3)
        wait_for(lambda: "No copy is left of 1 of 16 slots" in plan(), "one slot is stopped")
        assert run("accept-loss", "--yes", "--timeout", "60").returncode == 0
        for name in ("n1", "n2"):
            saved, old = str(tmp_path / f"{name}.jsonl"), str(tmp_path / f"old-{name}")
            assert "left out" in run("dump", saved, "--data-dir", old, "--even-lost").stderr
            assert run("load", saved, "--if-absent", "--timeout", "60").returncode == 0
        with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
            assert db.get_many(list(VALUES)) == VALUES
            db.put("{tag}new", 1)
