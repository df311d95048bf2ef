"""Rule 10: a member that reports too few connections for a quorum does not keep a slot."""

import pytest

from kvstore.cluster.operations import Done
from kvstore.cluster.replication.connectivity import LinkReport
from tests.support.core_harness import Cluster


def cluster_of(copies):
    ids = tuple(range(1, copies + 1))
    return Cluster(ids=ids, owners=(ids,))


def report(cluster, unlinked):
    """Let node 1, the preferred primary, report its missing connections to the peers it reaches."""
    for peer in set(cluster.ids) - {1, *unlinked}:
        cluster.nodes[peer].table.connectivity.learn(1, LinkReport(0, unlinked))


def cut(cluster, peers):
    for peer in peers:
        cluster.hold(1, peer)
        cluster.nodes[1].table.peer_down(peer)
        cluster.nodes[peer].table.peer_down(1)
    report(cluster, peers)
    cluster.calm_down()
    cluster.calm_down()


@pytest.mark.parametrize(("copies", "peers"), [(4, (3, 4)), (4, (2, 3)), (5, (3, 4, 5))])
def test_the_others_take_over_until_the_links_are_repaired(copies, peers):
    cluster = cluster_of(copies)
    cut(cluster, peers)
    assert cluster.serves(2)
    ballot = cluster.primary(2).ballot
    for number in range(20):
        written = cluster.put(2, b"k", number)
        cluster.settle()
        assert type(written.answer) is Done, "no handover to node 1 holds the write"
        cluster.pass_time(300)
    assert cluster.primary(2).ballot == ballot

    cluster.reconnect(1)
    report(cluster, ())
    cluster.calm_down()
    cluster.calm_down()
    assert cluster.serves(1)


@pytest.mark.parametrize(("copies", "peers"), [(3, (2,)), (4, (2,)), (5, (2, 3))])
def test_a_primary_that_reaches_a_quorum_keeps_the_slot(copies, peers):
    cluster = cluster_of(copies)
    ballot = cluster.primary(1).ballot
    cut(cluster, peers)
    assert cluster.primary(1).ballot == ballot


def test_the_connection_that_carried_a_report_counts():
    cluster = cluster_of(3)
    ballot = cluster.primary(1).ballot
    cluster.nodes[2].table.connectivity.learn(1, LinkReport(0, (2, 3)))
    cluster.hold(1, 3)
    cluster.nodes[3].table.peer_down(1)
    cluster.calm_down()
    assert cluster.primary(1).ballot == ballot
