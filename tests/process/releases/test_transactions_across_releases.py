"""Contended transactions with nodes and clients of releases 0.7 and 0.8."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import kvstore
from kvstore.client.lowlevel import run_flow
from kvstore.client.transactions.reading import read_paused
from scripts.common.cluster import running
from scripts.common.earlier_release import RELEASE_0_7, RELEASE_0_8, running_from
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


def test_a_paused_read_in_one_slot_leaves_the_format_of_a_cluster_with_0_8(tmp_path):
    cluster = make_cluster(tmp_path / "nodes", 2, ["--slot-count", "16"])
    cluster.nodes[1].prefix = running_from(source_of(RELEASE_0_8, tmp_path / "source"))
    with running(cluster), kvstore.connect(cluster.url, timeout=WAIT_S) as db:
        tagged = [[b"{%d}a" % tag, b"{%d}b" % tag] for tag in range(64)]
        db.put_many({first: 1 for first, _ in tagged})
        are_served = {run_flow(db, read_paused, keys) is not None for keys in tagged}
        assert are_served == {True, False}, "only the upgraded node serves them"
        for node in cluster.nodes:
            assert json.loads((node.directory / "IDENTITY").read_text())["format"] == 5
