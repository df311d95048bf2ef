"""Real processes of the last release are accepted, and older ones are told what to upgrade."""

import subprocess
import sys

import pytest

import kvstore
from kvstore.errors import Unavailable
from tests.support.cluster_processes import make_cluster
from tests.support.earlier_release import LAST_RELEASE, RELEASE_0_12, running_from
from tests.support.local_clusters import running
from tests.support.releases import source_of
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long

BOTH_CLIENTS = """
import asyncio, sys, kvstore

async def count(url):
    async with kvstore.connect_async(url, timeout=60) as db:
        await db.incr("count")

with kvstore.connect(sys.argv[1], timeout=60) as db:
    db.incr("count")
asyncio.run(count(sys.argv[1]))
"""


def prefix_for(release, directory):
    return running_from(source_of(release, directory / release))


def cluster_of(prefix, directory, nodes=1):
    cluster = make_cluster(directory / "nodes", nodes, ["--slot-count", "4"])
    for node in cluster.nodes:
        node.prefix = prefix
    return cluster


def run_clients(prefix, url):
    command = [*prefix, sys.executable, "-c", BOTH_CLIENTS, url]
    return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)


def wait_for_log(node, text):
    wait_for(lambda: text in node.log_path.read_text(), f"{text!r} in the log of {node.name}")


@pytest.mark.parametrize("founder_is_old", [True, False])
def test_nodes_and_clients_work_with_those_of_the_last_release(founder_is_old, tmp_path):
    old = prefix_for(LAST_RELEASE, tmp_path)
    founder, guest = (old, []) if founder_is_old else ([], old)
    with running(cluster_of(founder, tmp_path)) as cluster:
        clients = run_clients(guest, cluster.url)
        assert clients.returncode == 0, clients.stderr
        joined = cluster.add_node(lambda node: setattr(node, "prefix", guest))
        cluster.wait_ready(WAIT_S)
        with kvstore.connect(joined.url, timeout=WAIT_S) as db:
            assert db.get("count") == 2


def test_a_client_that_is_too_old_is_refused(tmp_path):
    conflict = "the client runs release 0.12 or earlier, but node 'n1' runs"
    with running(cluster_of([], tmp_path)) as cluster:
        error = run_clients(prefix_for(RELEASE_0_12, tmp_path), cluster.url).stderr
        assert conflict in error
        assert "upgrade the client" in error
        wait_for_log(cluster.nodes[0], conflict)
        with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
            assert db.get("count") is None


def test_a_cluster_that_is_too_old_is_refused(tmp_path):
    with running(cluster_of(prefix_for(RELEASE_0_12, tmp_path), tmp_path, nodes=2)) as cluster:
        old, upgraded = cluster.nodes
        with pytest.raises(Unavailable, match=r"runs release .* or earlier.*: upgrade .* data$"):
            kvstore.connect(cluster.url, timeout=WAIT_S).put("key", 1)

        newcomer = cluster.add_node()
        assert newcomer.process.wait(WAIT_S) != 0
        assert "or earlier" in newcomer.log_tail()
        assert [node["name"] for node in old.fetch("/v1/cluster")["nodes"]] == ["n1", "n2"]

        upgraded.stop()
        upgraded.prefix = []
        cluster.start_node(upgraded)
        for node in (old, upgraded):
            wait_for_log(node, "upgrade node 'n1'. To skip a release, stop all nodes")
