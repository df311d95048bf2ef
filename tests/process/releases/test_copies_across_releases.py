"""One copy on three machines, from the last release to this one and back."""

import pytest

import kvstore
from tests.process.releases.test_upgrade import prefix_for, restart
from tests.support.cluster_processes import command_here, make_cluster
from tests.support.earlier_release import LAST_RELEASE
from tests.support.local_clusters import running
from tests.support.waiting import WAIT_S


@pytest.mark.long
@pytest.mark.timeout(600)
def test_an_upgrade_moves_nothing_and_the_choice_survives_a_downgrade(tmp_path):
    old = prefix_for(LAST_RELEASE, tmp_path)
    cluster = make_cluster(tmp_path / "data", 1, ["--slot-count", "4"])
    first = cluster.nodes[0]
    first.prefix = old

    def on_own_machine(node):
        node.prefix = old
        node.host = f"127.0.0.{node.name[1:]}"

    def report():
        return first.fetch("/v1/cluster", WAIT_S)

    def has_problem():
        return "one-copy" in [finding["kind"] for finding in report()["diagnosis"]]

    with running(cluster):
        done = command_here("rebalance", "--copies", "1", "--wait", url=cluster.url)
        assert done.returncode == 0, done.stderr
        for _ in range(2):
            cluster.add_node(on_own_machine)
        cluster.wait_ready(WAIT_S)
        with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
            db.put_many(dict.fromkeys("abcdefgh", 1))
        epoch = report()["epoch"]

        for node in cluster.nodes:
            restart(cluster, node, [])
        assert not has_problem()

        for node in reversed(cluster.nodes):
            restart(cluster, node, old)
        assert not has_problem()
        assert (report()["replicas"], report()["epoch"]) == (1, epoch)
        with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
            assert len(db.get_many(list("abcdefgh"))) == 8
