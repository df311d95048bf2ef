"""The ordered index of real nodes: after each event, sorted pages are compared with the truth."""

import json
import signal

import pytest

import kvstore
from kvstore.storage.rocksdb import RocksEngine
from tests.support.cluster_processes import can_stop, command_here, held, make_cluster
from tests.support.disks import corrupt_a_record, flip_in_table_of
from tests.support.indexed_stores import (
    Truth,
    eager,
    in_index_files,
    indexed_cluster,
    indexed_keys,
    rows_and_records,
    wait_for_state,
)
from tests.support.local_clusters import running
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long

KILL_IN_THIRD_STEP = """
import os
from kvstore.storage.ordered_index import OrderedIndex
build = OrderedIndex.build
steps = []
def dying(index, rows_max, bytes_max):
    build(index, 100, bytes_max)
    steps.append(1)
    if len(steps) == 3:
        os.kill(os.getpid(), 9)
OrderedIndex.build = dying
"""


def connected(cluster):
    return kvstore.connect(cluster.url, timeout=WAIT_S)


def command(cluster, *words):
    done = command_here(*map(str, words), url=cluster.url)
    assert done.returncode == 0, done.stderr
    return done.stdout


def start(cluster, node):
    cluster.start_node(node)
    cluster.wait_ready(WAIT_S)


def figure(node, name):
    return (node.fetch("/v1/cluster/node") or {}).get(name)


def test_a_killed_build_continues_and_the_setting_deletes_the_index(tmp_path):
    truth = Truth()
    cluster = make_cluster(tmp_path, 1, ["--slot-count", "64"])
    (node,) = cluster.nodes
    with running(cluster), connected(cluster) as db:
        truth.change(db, 1_000)
        assert "ordered index: unused\n" in command(cluster, "status")
        node.stop()
        node.prefix = eager(KILL_IN_THIRD_STEP)
        cluster.start_node(node)
        assert node.process.wait(WAIT_S) == -signal.SIGKILL
        assert len(rows_and_records(node.directory)[0]) == 300

        node.prefix = []  # with the usual limit, no page would start a new build
        start(cluster, node)
        truth.change(db)
        wait_for_state("ready", node)
        assert node.log_path.read_text().count("building the ordered index") == 1
        truth.check(db)
        (row,) = json.loads(command(cluster, "status", "-o", "json"))["nodes"]
        assert row["figures"]["ordered_index"] == "ready"
        with node.open("/metrics", WAIT_S) as metrics:
            assert b"kvstore_ordered_index_built_ratio 1.0" in metrics.read()
        node.stop()
        assert indexed_keys(node.directory) >= truth.keys()
        assert in_index_files(node.directory, truth)

        cluster.extra = [*cluster.extra, "--no-ordered-index"]
        start(cluster, node)
        assert "ordered index: disabled\n" in command(cluster, "status")
        wait_for(lambda: not in_index_files(node.directory, truth), "its space is free")
        truth.check(db)


def test_slots_move_and_their_keys_leave_the_index(tmp_path):
    truth = Truth()
    with indexed_cluster(tmp_path) as cluster, connected(cluster) as db:
        truth.change(db)
        fourth = cluster.add_node(lambda node: setattr(node, "prefix", eager()))
        truth.change(db)
        wait_for(lambda: held(fourth), "n4 has joined, and has its first slot")
        wait_for(lambda: "on the right nodes" in command(cluster, "rebalance"), "slots have moved")
        wait_for_state("ready", fourth)
        deleted = truth.change(db)
        truth.check(db)

        def are_deleted_keys_gone():
            command(cluster, "compact")
            return not any(in_index_files(node.directory, deleted) for node in cluster.nodes)

        # Keys that a node had before their slot moved away are removed by a background sweep.
        wait_for(are_deleted_keys_gone, "no index has the deleted keys")
        wait_for(lambda: can_stop(cluster, "n4"), "the cluster can do without n4")
        command(cluster, "leave", "n4")
        truth.change(db)
        truth.check(db)
        assert "ordered index: ready\n" in command(cluster, "status")
    for node in cluster.nodes[:3]:
        assert indexed_keys(node.directory)


def test_a_repair_and_bad_blocks(tmp_path):
    truth = Truth()
    with indexed_cluster(tmp_path) as cluster, connected(cluster) as db:
        truth.change(db, 1_000)
        for node, family in zip(cluster.nodes, ("", "expiry", "default"), strict=True):
            wait_for(lambda node=node: can_stop(cluster, node.name), "all copies are up to date")
            node.stop()
            RocksEngine(node.directory / "db").close()  # moves the log into table files
            if family:
                flip_in_table_of(node.directory / "db", family)
            else:
                corrupt_a_record(node.directory / "db")
            start(cluster, node)
            truth.check(db)
            if family:
                command_here("compact", node.name, url=cluster.url)
            else:
                wait_for(lambda node=node: figure(node, "repaired_total"), "the copy is replaced")

            def is_compacted(node=node):
                truth.change(db, 50)
                return command_here("compact", node.name, url=cluster.url).returncode == 0

            wait_for(is_compacted, "no file has a bad block any more")
            wait_for(lambda node=node: figure(node, "damaged_copies") == 0, "all is repaired")
            wait_for_state("ready", node)
            truth.check(db)
    for node in cluster.nodes:
        assert indexed_keys(node.directory)


def test_backups_and_dumps_have_only_records_and_a_restore_is_indexed(tmp_path):
    truth = Truth()
    with indexed_cluster(tmp_path / "first", 1) as cluster, connected(cluster) as db:
        truth.change(db)
        truth.change(db)
        command(cluster, "backup", tmp_path / "backup")
        command(cluster, "dump", tmp_path / "running.jsonl")
    directory = str(cluster.nodes[0].directory)
    command_here("dump", str(tmp_path / "stopped.jsonl"), "--data-dir", directory)
    for name in ("running.jsonl", "stopped.jsonl"):
        rows = map(json.loads, (tmp_path / name).read_text().splitlines())
        assert {row["key"]: row["value"] for row in rows} == truth
    with kvstore.open(tmp_path / "backup", read_only=True) as backup:
        truth.check(backup)
    with indexed_cluster(tmp_path / "second", 1) as cluster, connected(cluster) as db:
        command(cluster, "restore", tmp_path / "backup")
        wait_for_state("ready", *cluster.nodes)
        truth.check(db)
    assert indexed_keys(cluster.nodes[0].directory) >= truth.keys()
