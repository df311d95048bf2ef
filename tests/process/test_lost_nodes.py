"""Two of three nodes are lost, and the operator goes on with the third."""

from __future__ import annotations

import shutil

import pytest

import kvstore
from tests.process.cluster_processes import can_stop, command_here, kill, running_cluster
from tests.waiting import WAIT_S, wait_for

KEYS = {f"k{n}": n for n in range(1_000)}


@pytest.mark.long
def test_the_last_copy_is_accepted_and_the_lost_disks_stay_out(tmp_path) -> None:
    with running_cluster(tmp_path) as cluster, kvstore.connect(cluster.url, timeout=60) as db:
        n1, n2, n3 = cluster.nodes

        def accept_loss(*arguments: str):
            return command_here("accept-loss", *arguments, "--timeout", "60", url=cluster.url)

        db.put_many(KEYS)
        kill(n2)
        assert db.get_many(list(KEYS)) == KEYS  # now n1 has all of them (R9)
        assert "still reaches n3" in accept_loss("n2", "n3", "--yes").stderr
        kill(n3)
        wait_for(lambda: accept_loss("n2", "n3", "--plan").returncode == 0, "n1 misses both")
        asked = accept_loss("n2", "n3")
        assert "The copy on n1 will count for 256 of 256 slots (0-255)" in asked.stdout
        assert "nothing was changed: add --yes" in asked.stderr
        done = accept_loss("n2", "n3", "--yes")
        assert done.returncode == 0, done.stderr
        assert db.get_many(list(KEYS)) == KEYS
        db.put("k0", "after")
        assert "nothing is lost" in accept_loss("n2", "n3", "--yes").stdout

        kill(n1)
        cluster.start_node(n1)
        assert db.get("k0") == "after"
        for node in (n2, n3):
            cluster.start_node(node)
        for node in (n2, n3):
            wait_for(lambda: "was given up" in node.log_path.read_text(), "it stays out")  # noqa: B023
            kill(node)
            shutil.rmtree(node.directory)
            node.start(["--join", n1.address, "--replace", node.name], cluster.extra)
        cluster.wait_ready(WAIT_S)
        wait_for(lambda: can_stop(cluster, "n1"), "the new nodes have their copies")
        kill(n1)
        assert db.get_many(list(KEYS)) == KEYS | {"k0": "after"}
