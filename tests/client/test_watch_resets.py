"""The fetch after a watch's reset adapts to what the link carries."""

import pytest

from kvstore.client.core import ClientCore
from kvstore.client.exchange import Broken, Exchange, TimedOut
from kvstore.client.watch.queue import WatchQueue
from kvstore.client.watch.resets import FETCH_RETRY_S, SHRINK_FACTOR, Fetched, Resets
from kvstore.cluster.operations import Code, Failed
from tests.support.fake_cluster import FakeCluster


@pytest.mark.parametrize("loss", [Broken("reset"), TimedOut("paused")], ids=["break", "pause"])
def test_a_fetch_whose_answer_was_lost_is_followed_by_a_smaller_one(loss):
    now = 0.0
    with FakeCluster() as cluster:
        core = ClientCore(cluster.addresses, now=lambda: now)
        core.table.load(cluster.routes(), now)
    resets = Resets(core, b"")
    resets.pending[0] = 1
    queue = WatchQueue(first=0, slots=1)
    sizes = []
    for _ in range(2):
        flow = resets.next_fetch(queue).flow
        step = next(flow)
        assert isinstance(step, Exchange)
        sizes.append(step.sends[0].frame.ops[0].bytes_max)
        now += FETCH_RETRY_S
        with pytest.raises(StopIteration) as stop:
            flow.send([loss] * len(step.sends))
        resets.on_fetched(stop.value.value, queue)
    assert sizes[1] == sizes[0] // SHRINK_FACTOR


def test_a_slot_without_a_quorum_does_not_hold_up_later_resets():
    with FakeCluster() as cluster:
        core = ClientCore(cluster.addresses, now=lambda: 0.0)
        core.table.load(cluster.routes(), 0.0)
    resets = Resets(core, b"")
    queue = WatchQueue(first=0, slots=2)
    resets.pending[0] = 1
    resets.next_fetch(queue)
    resets.on_fetched(Fetched({0: Failed(Code.UNAVAILABLE, "no quorum")}, has_broken=False), queue)
    resets.pending[1] = 1
    step = next(resets.next_fetch(queue).flow)
    assert {scan.slot for send in step.sends for scan in send.frame.ops} == {0, 1}


def test_other_slots_are_fetched_while_a_failed_one_waits_for_its_retry():
    now = 0.0
    with FakeCluster() as cluster:
        core = ClientCore(cluster.addresses, now=lambda: now)
        core.table.load(cluster.routes(), now)
    resets = Resets(core, b"")
    queue = WatchQueue(first=0, slots=2)
    resets.pending[0] = 1
    resets.next_fetch(queue)
    resets.on_fetched(Fetched({0: Failed(Code.UNAVAILABLE, "no quorum")}, has_broken=False), queue)
    assert resets.due > now
    resets.pending[1] = 1
    assert resets.due <= now
    step = next(resets.next_fetch(queue, skipped=resets.paused).flow)
    assert {scan.slot for send in step.sends for scan in send.frame.ops} == {1}
    now += FETCH_RETRY_S
    assert 0 not in resets.paused
