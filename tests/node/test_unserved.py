"""A slot counts as stalled once it has had no primary for longer than a failover takes."""

import pytest

from kvstore.cluster.replication.connectivity import LinkReport
from kvstore.node.status.unserved import SAMPLE_MS, STALLED_MS, Unserved
from tests.support.core_harness import SLOT, Cluster


def sampler(cluster, node):
    now_ms = 0
    unserved = Unserved(cluster.nodes[node].table, node, lambda: now_ms)

    def stalled_after(duration_ms):
        nonlocal now_ms
        for _ in range(duration_ms // SAMPLE_MS):
            now_ms += SAMPLE_MS
            unserved.tick()
        return unserved.stalled()

    return stalled_after


def test_a_slot_is_stalled_only_after_some_seconds_and_only_until_it_is_served():
    c = Cluster()
    stalled_after = sampler(c, 3)
    assert stalled_after(2 * STALLED_MS) == []
    c.nodes[3].table.peer_down(1)
    assert stalled_after(STALLED_MS) == []
    assert stalled_after(SAMPLE_MS) == [SLOT]
    c.nodes[3].table.peer_up(1)
    assert stalled_after(SAMPLE_MS) == []


@pytest.mark.parametrize("node", [1, 2], ids=["primary", "follower"])
@pytest.mark.parametrize(("unlinked", "stalled"), [((4, 5), []), ((3, 4, 5), [SLOT])])
def test_a_primary_counts_only_if_it_reaches_a_quorum(node, unlinked, stalled):
    ids = (1, 2, 3, 4, 5)
    c = Cluster(ids=ids, owners=(ids,))
    for peer in unlinked:
        c.nodes[1].table.peer_down(peer)
    c.nodes[2].table.connectivity.learn(1, LinkReport(0, unlinked))
    assert sampler(c, node)(2 * STALLED_MS) == stalled
