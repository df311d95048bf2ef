"""Scans in transactions between this release and 0.11, which has no stamps (rules 47 and 48)."""

import json
import subprocess
import sys

import pytest

from scripts.common.cluster import running
from scripts.common.earlier_release import RELEASE_0_11, running_from
from tests.support.cluster_processes import make_cluster
from tests.support.releases import source_of
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.long

PROGRAM = """
import json, sys, kvstore

url, name, first_node = sys.argv[1:]

def book(tx):
    runs.append(len(tx.scan(prefix)))
    if len(runs) == 1:
        rival.put(written, 1)
    tx.put(f"{name}:total:{number}", runs[-1])

with kvstore.connect(url, timeout=60) as db, kvstore.connect(url, timeout=60) as rival:
    if name == "forwarded":
        db.get("key")
        db._core.token_aware, db._core.table.addresses = False, [first_node]
    results = {"outside": [], "inside": []}
    for number in range(12):  # the keys reach each node, as the home and in the range
        prefix = f"{name}:seat:{number}:"
        for place, written in (("outside", f"{name}:other:{number}"), ("inside", prefix + "1")):
            runs = []
            db.transact(book)
            results[place].append(runs)
    print(json.dumps(results))
"""


@pytest.mark.parametrize("old_nodes", [0, 1, 3])
def test_only_a_write_in_the_range_repeats_the_function(old_nodes, tmp_path):
    old = running_from(source_of(RELEASE_0_11, tmp_path / "source"))
    cluster = make_cluster(tmp_path / "nodes", 3, ["--slot-count", "16"])
    for node in cluster.nodes[:old_nodes]:
        node.prefix = old
    with running(cluster):
        for name, release in {"old": old, "new": [], "forwarded": []}.items():
            arguments = cluster.url, name, cluster.nodes[0].address
            command = [*release, sys.executable, "-c", PROGRAM, *arguments]
            results = json.loads(subprocess.check_output(command, timeout=WAIT_S))
            assert results == {"outside": [[0]] * 12, "inside": [[0, 1]] * 12}, name
