"""How long writes wait when a node is cut off or frozen, in virtual time."""

import asyncio

import pytest

from kvstore.cluster.topology.changes import Replicate
from tests.simulation.planted.other_layers import router_forwards_to_the_dead
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.runtime.network import ack_timeouts

KEYS = [f"k{number}" for number in range(12)]
BEYOND_DETECTION_S_MAX = 0.5
TWO_ATTEMPTS_S_MAX = 1.7
"""Behind a balancer, a write that was forwarded to the node in vain may be retried at that node."""


def cut_off(victim: int, *, balanced: bool) -> tuple[float, float]:
    """Return the seconds of the slowest write, and until both other nodes have noticed the cut."""
    cluster = CalmCluster(16)
    universe, network = cluster.universe, cluster.caller.process.network
    caller = cluster.another_caller(balanced=balanced)
    others = list(cluster.machines)
    alone = others.pop(victim)
    waits = []

    async def write(keys, until):
        while (begin := universe.now) < until:
            await caller.client.put_many(dict.fromkeys(keys, 1))
            waits.append(universe.now - begin)
            await asyncio.sleep(0.2)

    until = universe.now + 3
    tasks = [caller.process.spawn(write(keys, until)) for keys in (KEYS, *zip(KEYS))]
    cluster.pass_time(0.3)
    cut_at = universe.now
    network.cut(pair for m in others for pair in ((m.host, alone.host), (alone.host, m.host)))
    assert universe.run(
        cut_at + 10, lambda: all(m.node.gossip.swim.state(alone.id).is_down for m in others)
    )
    detection_seconds = universe.now - cut_at
    assert universe.run(cut_at + 60, lambda: all(task.done() for task in tasks))
    for task in tasks:
        task.result()
    return max(waits), detection_seconds


@pytest.mark.long
@pytest.mark.parametrize("balanced", [False, True])
@pytest.mark.parametrize("victim", range(3))
def test_a_write_waits_little_longer_than_the_failure_detection(victim, balanced) -> None:
    slowest_seconds, detection_seconds = cut_off(victim, balanced=balanced)
    limit_seconds = TWO_ATTEMPTS_S_MAX if balanced else detection_seconds + BEYOND_DETECTION_S_MAX
    assert slowest_seconds <= limit_seconds


def forwarded_to_a_dead_node(frozen_after_s: float) -> int:
    """Freeze a node, and count the requests that wait for it after a busy node declared it dead."""
    cluster = CalmCluster(16)
    caller = cluster.another_caller(balanced=True)
    cluster.pass_time(frozen_after_s)
    _, busy, frozen = cluster.machines
    frozen.process.pause()
    end = cluster.universe.now + 10
    while not busy.node.gossip.swim.state(frozen.id).is_down:
        assert cluster.universe.now < end
        busy.process.pause()  # so requests and timers come in the same tick
        for key in KEYS:
            caller.process.spawn(caller.client.put(key, 1))
        cluster.pass_time(0.05)
        busy.process.resume()
        cluster.pass_time(0.001)
    return sum(node == frozen.id for node, _ in busy.node.router.forwarding.sent.values())


@pytest.mark.long
def test_a_busy_node_forwards_nothing_to_a_node_that_it_has_just_declared_dead(monkeypatch) -> None:
    moments_s = (1.0, 1.02, 1.04, 1.5, 2.0)  # about one run in four meets that tick
    assert not any(map(forwarded_to_a_dead_node, moments_s))
    router_forwards_to_the_dead(monkeypatch)
    assert any(map(forwarded_to_a_dead_node, moments_s))


@pytest.fixture
def _tcp_timeouts():
    with ack_timeouts():
        yield


@pytest.mark.long
@pytest.mark.usefixtures("_tcp_timeouts")
def test_a_frozen_member_does_not_count_for_the_quorum_of_a_primary_that_is_partly_cut_off():
    cluster = CalmCluster(8, nodes=5)
    n1, _, n3, n4, n5 = cluster.machines
    n1.process.spawn(n1.node.membership.change(Replicate(5), 10_000))
    assert cluster.universe.run(
        cluster.universe.now + 60,
        lambda: all(slot and [*map(len, slot.config.sets)] == [5] for slot in n1.node.table.slots),
    )
    cluster.pass_time(5)
    n5.process.pause()
    network = cluster.caller.process.network
    network.cut_lastingly(pair for m in (n3, n4) for pair in ((m.host, n1.host), (n1.host, m.host)))
    cluster.call(cluster.caller.client.put_many(dict.fromkeys(map(str, range(100)), 1), timeout=15))
