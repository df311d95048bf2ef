"""Long key logs on real processes: restarts, repeated requests, and releases that lack them."""

import os
from contextlib import closing
from http.client import HTTPConnection

import pytest

import kvstore
from kvstore.cli.local.local_cluster import HOST
from kvstore.cluster.placement.slots import slot_of
from kvstore.node.recovery import stored_slots
from kvstore.storage.opening import read_store
from scripts.common.cluster import running
from tests.process.failures.test_failover import held_by
from tests.process.releases.test_upgrade import cluster_with, go_back, prefix_for, restart
from tests.support.waiting import WAIT_S, wait_for

KEY = "{busy}visits"
SLOT = slot_of(KEY.encode(), 16)


def count(db, times):
    """Make so many operations in the busy slot; return the counter."""
    for _ in range(times):
        value = db.incr(KEY)
    return value


def stored_row(node):
    """Return the row of the busy slot on a stopped node."""
    with read_store(node.directory) as engine:
        return next(row for number, row, _ in stored_slots(engine) if number == SLOT)


def put_once(node):
    """Send the same request with the same Idempotency-Key; return the version."""
    with closing(HTTPConnection(HOST, node.http_port, timeout=WAIT_S)) as connection:
        headers = {"Idempotency-Key": "once", "Content-Type": "application/json"}
        connection.request("PUT", "/v1/kv/%7Bbusy%7Donce", b"1", headers)
        response = connection.getresponse()
        assert response.status < 300, response.read()
        return response.headers["ETag"]


@pytest.mark.long
def test_a_restart_costs_what_was_missed_and_a_repeated_request_writes_once(tmp_path):
    cluster = cluster_with([], tmp_path)
    n1, n2, n3 = cluster.nodes
    with running(cluster), kvstore.connect(cluster.url, timeout=WAIT_S) as db:
        version = put_once(n1)
        n3.stop()
        missed = {f"{{busy}}{number}": os.urandom(100_000) for number in range(60)}
        db.put_many(missed)  # more than one page
        count(db, 400)
        cluster.start_node(n3)
        cluster.wait_ready(WAIT_S)
        n1.stop()
        assert db.incr(KEY) == 401
        assert put_once(n2) == version
        wait_for(lambda: held_by(n3, [*missed]) == missed, "n3 has what it missed")
        n3.stop()
        assert (stored_row(n3).generation, stored_row(n3).long_begin) == (0, 1)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.longest
def test_logs_are_long_only_while_no_node_is_of_release_0_4(tmp_path):
    old = prefix_for("2328b7a", tmp_path)
    cluster = cluster_with(old, tmp_path)
    n1, n2, n3 = cluster.nodes

    def is_long(node):
        node.stop()
        row = stored_row(node)
        cluster.start_node(node)
        cluster.wait_ready(WAIT_S)
        return bool(row.long_begin)

    with running(cluster), kvstore.connect(cluster.url, timeout=WAIT_S) as db:
        total = 0
        for node in cluster.nodes:
            restart(cluster, node, [])
            total += 400
            assert count(db, 400) == total
            assert is_long(node) == (node is n3)
        for node in cluster.nodes:
            go_back(cluster, node, old)
            total += 400
            assert count(db, 400) == total
            wait_for(lambda: held_by(node, [KEY]) == {KEY: total}, "it has the slot")  # noqa: B023
            if node is n1:
                assert not is_long(n2)
