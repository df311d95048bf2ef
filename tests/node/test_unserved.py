"""A slot counts as stalled once it has had no primary for longer than a failover takes."""

from kvstore.node.views.unserved import SAMPLE_MS, STALLED_MS, Unserved
from tests.support.core_harness import SLOT, Cluster


def test_a_slot_is_stalled_only_after_some_seconds_and_only_until_it_is_served():
    c = Cluster()
    now_ms = 0
    unserved = Unserved(c.nodes[3].table, lambda: now_ms)

    def stalled_after(duration_ms):
        nonlocal now_ms
        for _ in range(duration_ms // SAMPLE_MS):
            now_ms += SAMPLE_MS
            unserved.tick()
        return unserved.stalled()

    assert stalled_after(2 * STALLED_MS) == []
    c.nodes[3].table.peer_down(1)
    assert stalled_after(STALLED_MS) == []
    assert stalled_after(SAMPLE_MS) == [SLOT]
    c.nodes[3].table.peer_up(1)
    assert stalled_after(SAMPLE_MS) == []
