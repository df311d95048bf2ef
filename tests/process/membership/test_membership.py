"""Real nodes join and leave under load: no operation fails, and no data is lost."""

import json
import shutil
import signal
from pathlib import Path

import pytest

import kvstore
from kvstore.cli import membership
from kvstore.cli.local.local_cluster import LocalCluster
from tests.support.cluster_processes import (
    SMALL,
    can_stop,
    held,
    kill,
    running_cluster,
    states_seen_by,
)
from tests.support.cluster_processes import command_here as command
from tests.support.counters import Counters
from tests.support.local_clusters import running
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long

HELD_MIN = 150
"""A quarter of 256 slots in three copies is 192."""


def arrived(cluster: LocalCluster) -> bool:
    """Whether every slot is on the nodes that the topology gives it."""
    return "all slots are on the right nodes" in command("rebalance", url=cluster.url).stdout


def test_a_fourth_node_joins_and_leaves_under_load(tmp_path: Path) -> None:
    with running_cluster(tmp_path) as cluster:
        with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
            written = {f"k:{n}": n for n in range(2_000)}
            db.put_many(written)
        counters = Counters(cluster.url)
        try:
            counters.more(200)
            fourth = cluster.add_node()
            wait_for(lambda: held(fourth) >= HELD_MIN, "n4 holds its share")
            wait_for(lambda: fourth.fetch("/health/ready") is not None, "n4 is ready")
            counters.more(300)
            wait_for(lambda: can_stop(cluster, "n4"), "the cluster can do without n4")
            left = command("leave", "n4", url=cluster.url)
            assert left.returncode == 0, left.stderr
            assert "n4 has left the cluster and holds no data" in left.stdout
            assert "n4" not in states_seen_by(cluster, 0)
            assert fourth.state == "running"
            assert held(fourth) == 0
            fourth.signal(signal.SIGKILL)
            counters.more(300)
        finally:
            counters.stop()
        counters.check(cluster)
        with kvstore.connect(f"kv://{cluster.nodes[0].address}", timeout=WAIT_S) as db:
            assert db.get_many(list(written)) == written


def test_a_local_cluster_starts_without_a_node_that_has_left(tmp_path: Path) -> None:
    """`make run` after `kvstore leave`: the first start tells the node that it left."""
    with running_cluster(tmp_path, nodes=1) as cluster:
        assert command("rebalance", "--pause", url=cluster.url).returncode == 0
        second = cluster.add_node()
        cluster.wait_ready(WAIT_S)
        kill(second)  # it holds nothing yet, so it can leave while it is dead
        left = command("leave", "n2", url=cluster.url)
        assert left.returncode == 0, left.stderr
    first = cluster.nodes[0]
    for state in ("running", "no member"):
        again = LocalCluster(tmp_path, 2, first.port, first.http_port, SMALL)
        with running(again):
            assert again.nodes[1].state == state
            assert set(states_seen_by(again, 0)) == {"n1"}


def test_nodes_are_killed_while_another_joins(tmp_path: Path) -> None:
    with running_cluster(tmp_path) as cluster, kvstore.connect(cluster.url, timeout=60) as db:
        written = {f"k:{n}": n for n in range(2_000)}
        db.put_many(written)
        fourth = cluster.add_node()
        wait_for(lambda: held(fourth) > 0, "slots arrive")
        source = cluster.nodes[1]
        for victims in ([source], [fourth], [source, fourth]):
            for victim in victims:
                kill(victim)
            for victim in victims:
                cluster.start_node(victim)
        wait_for(lambda: held(fourth) >= HELD_MIN, "n4 holds its share")
        cluster.wait_ready(WAIT_S)
        assert db.get_many(list(written)) == written


def test_a_lost_disk_is_replaced_on_the_same_machine(tmp_path: Path) -> None:
    with running_cluster(tmp_path) as cluster, kvstore.connect(cluster.url, timeout=60) as db:
        written = {f"k:{n}": n for n in range(2_000)}
        db.put_many(written)
        lost = cluster.nodes[2]
        kill(lost)
        shutil.rmtree(lost.directory)
        cluster.start_node(lost)
        wait_for(lambda: held(lost) == 256, "n3 is filled again")
        wait_for(lambda: can_stop(cluster, "n1"), "the last members have changed")
        cluster.nodes[0].signal(signal.SIGKILL)
        assert db.get_many(list(written)) == written


def test_a_node_that_stays_dead_is_replaced_automatically(tmp_path: Path) -> None:
    with running_cluster(tmp_path, nodes=4) as cluster:
        first, last = cluster.nodes[0], cluster.nodes[3]
        with kvstore.connect(cluster.url, timeout=60) as db:
            written = {f"k:{n}": n for n in range(2_000)}
            db.put_many(written)
            assert command("rebalance", "--away-after", "1", url=cluster.url).returncode == 0
            kill(last)
            wait_for(lambda: "away" in command("members", url=cluster.url).stdout, "n4 is away")
            wait_for(lambda: can_stop(cluster, "n1"), "all slots have three copies again")
            assert [held(node) for node in cluster.nodes[:3]] == [256] * 3
            kill(first)
            assert db.get_many(list(written)) == written
            cluster.start_node(first)
            cluster.start_node(last)
            wait_for(lambda: "away" not in command("members", url=cluster.url).stdout, "n4 is in")
            wait_for(lambda: held(last) >= HELD_MIN, "n4 has its share again")
            wait_for(lambda: arrived(cluster), "all slots are where they should be")
            assert db.get_many(list(written)) == written
        wait_for(lambda: states_seen_by(cluster, 1)["n4"] == "alive", "gossip has heard of it")


@pytest.mark.parametrize("words", ["leave n3 --force", "rebalance --copies 2 --wait"])
def test_a_command_waits_for_its_change_although_its_node_stops_answering(
    tmp_path, monkeypatch, words
):
    send_change = membership.send_change

    async def send_and_restart(*arguments):
        topology = await send_change(*arguments)
        kill(cluster.nodes[0])
        cluster.start_node(cluster.nodes[0])
        return topology

    monkeypatch.setattr(membership, "send_change", send_and_restart)
    with running_cluster(tmp_path, extra=["--slot-count", "8"]) as cluster:
        done = command(*words.split(), url=cluster.url.partition(",")[0])
        assert done.returncode == 0, done.stderr


def test_plans_and_losses_match_what_happens(tmp_path: Path) -> None:
    with running_cluster(tmp_path) as cluster:
        url = cluster.url
        with kvstore.connect(url, timeout=WAIT_S) as db:
            db.put_many({f"k:{n}": "x" * 1_000 for n in range(2_000)})
        wait_for(lambda: can_stop(cluster, "n1"), "all nodes reach each other")
        refused = command("leave", "n3", url=url)
        assert refused.returncode == 2
        assert "2 nodes are left for 3 copies" in refused.stderr
        losses = command("can-stop", "-o", "json", url=url)
        assert json.loads(losses.stdout) == [
            {"loss": name, "kind": "node", "slots_lost": 0} for name in ("n1", "n2", "n3")
        ]
        pairs = json.loads(command("can-stop", "--pairs", "-o", "json", url=url).stdout)[3:]
        assert sorted((row["loss"], row["slots_lost"]) for row in pairs) == [
            (pair, 257) for pair in ("n1+n2", "n1+n3", "n2+n3")
        ]
        assert arrived(cluster)

        shown = command("join", cluster.nodes[1].address, "--plan", "--name", "n4", url=url)
        assert "reason  n4 joins" in shown.stdout, shown.stderr
        (row,) = (line.split() for line in shown.stdout.splitlines() if line.startswith("n4 "))
        assert row[:3] == ["n4", "0", row[5]], "it receives all copies that it will have"
        assert abs(int(row[5]) - 192) <= 0.05 * 192, "three copies of 256 slots on four nodes"

        shown = command("rebalance", "--plan", "--replicas", "1", "-o", "json", url=url)
        planned = json.loads(shown.stdout)
        assert planned["reason"] == "copies of each key: 1 instead of 3"
        assert (planned["slots"], planned["copies"]) == (256, 0)
        assert cluster.nodes[0].fetch("/v1/cluster/topology")["epoch"] == 1

        assert command("rebalance", "--replicas", "1", "--wait", url=url).returncode == 0
        wait_for(lambda: sum(map(held, cluster.nodes)) == 256, "one copy of each slot")
        assert command("can-stop", "n1", url=url).returncode == 1
        plan = command("rebalance", "--plan", "--replicas", "3", "-o", "json", url=url)
        planned = json.loads(plan.stdout)
        assert planned["copies"] == 512
        assert abs(planned["copies_bytes"] / (2 * 2_000 * 1_050) - 1) < 0.1

        assert command("rebalance", "--pause", "--replicas", "3", url=url).returncode == 0
        paused = command("rebalance", url=url)
        wait_for(lambda: "256 slots to go" in command("rebalance", url=url).stdout, "all wait")
        assert sum(map(held, cluster.nodes)) == 256, paused.stdout
        assert command("rebalance", "--resume", "--rate", "0", "--wait", url=url).returncode == 0
        wait_for(lambda: sum(map(held, cluster.nodes)) == 768, "three copies again")

        cluster.nodes[2].signal(signal.SIGKILL)
        wait_for(lambda: states_seen_by(cluster, 0).get("n3") == "dead", "n3 is dead")
        no = command("can-stop", "n1", url=url)
        assert no.returncode == 1
        assert "no: without n1, no key could be used. n3 is dead" in no.stdout
