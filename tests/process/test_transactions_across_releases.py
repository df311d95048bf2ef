"""Contended transactions with nodes and clients of release 0.7."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import kvstore
from scripts.common.cluster import running
from scripts.common.earlier_release import RELEASE_0_7, running_from
from tests.support.cluster_processes import make_cluster
from tests.support.releases import source_of
from tests.support.waiting import WAIT_S

pytestmark = [pytest.mark.long, pytest.mark.longest]

PROGRAM = """
import sys, uuid, kvstore
from concurrent.futures import ThreadPoolExecutor

def vote(tx):
    tx.put(f"vote:{uuid.uuid4()}", True)
    for name in "abcd":
        tx.incr(name)

def book(tx):
    if len(tx.scan("seat:")) < 5:
        tx.put(f"seat:{uuid.uuid4()}", True)

def audit(tx):
    assert len({tx.get(name) for name in "abcd"}) == 1

with kvstore.connect(sys.argv[1], timeout=60) as db, ThreadPoolExecutor(16) as pool:
    list(pool.map(db.transact, [book, audit, *[vote] * 10] * 5))
"""


@pytest.mark.parametrize("nodes", [1, 3])
def test_old_and_new_clients_vote_book_and_audit(tmp_path, nodes):
    earlier = running_from(source_of(RELEASE_0_7, tmp_path / "source"))
    cluster = make_cluster(tmp_path / "nodes", nodes, ["--slot-count", "16"])
    for node in cluster.nodes[2:]:
        node.prefix = earlier
    with running(cluster), kvstore.connect(cluster.url, timeout=WAIT_S) as db:
        command = [sys.executable, "-c", PROGRAM, cluster.url]
        with ThreadPoolExecutor() as pool:
            list(pool.map(partial(subprocess.run, check=True), [command, earlier + command]))
        assert (db.get("a"), db.count("vote:"), db.count("seat:")) == (100, 100, 5)
