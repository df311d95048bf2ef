"""The simulated CPU limits a node, repeatably. The ratios are wide: see `cpu.py`."""

import asyncio

import pytest

from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.runtime.cpu import CpuMachine


def cluster_with(cpu_share, nodes=1):
    cluster = CalmCluster(8, CpuMachine, nodes=nodes)
    cluster.call(cluster.caller.client.put("first", 1))
    for machine in cluster.machines:
        machine.cpu_share = cpu_share
    return cluster


def seconds_for_increments(cluster, count=100):
    async def increment():
        await asyncio.gather(*(cluster.caller.client.incr(f"k{n}") for n in range(count)))

    begun = cluster.universe.now
    cluster.call(increment())
    return cluster.universe.now - begun


def test_a_quarter_of_the_cpu_takes_about_four_times_as_long_in_every_run():
    # The first run fills the product's caches.
    free, fast, slow, again = (
        seconds_for_increments(cluster_with(share)) for share in (None, 0.2, 0.05, 0.05)
    )
    assert fast > 2 * free
    assert 2.5 < slow / fast < 6
    assert again == slow


def test_a_busy_node_sees_its_cpu_time():
    cluster = cluster_with(0.05)
    seconds = seconds_for_increments(cluster)
    assert 0.5 < cluster.machines[0].clock.cpu_ms() / (1_000 * seconds) < 1.5


@pytest.mark.long
@pytest.mark.parametrize("fault", ["kill", "power cut", "failed write", "pause"])
def test_a_busy_node_returns_after_a_fault_with_the_same_cpu(fault):
    cluster = cluster_with(0.05, nodes=3)
    victim = cluster.machines[0]
    before_s = seconds_for_increments(cluster)
    inject = {
        "kill": lambda: victim.crash(silently=False),
        "power cut": lambda: victim.crash(silently=True),
        "failed write": lambda: setattr(victim.disk, "fail_next_write", True),
        "pause": victim.process.pause,
    }[fault]
    cluster.universe.at(cluster.universe.now + before_s / 4, inject)
    seconds_for_increments(cluster)
    if fault == "pause":
        victim.process.resume()
    else:
        victim.start()
    cluster.pass_time(2)
    used_ms = victim.clock.cpu_ms()
    seconds_for_increments(cluster)
    assert not victim.node.board.not_ready_reason()
    assert victim.clock.cpu_ms() - used_ms > 1_000 * before_s / 10
    counters = cluster.call(cluster.caller.client.get_many([f"k{n}" for n in range(100)]))
    assert [*counters.values()] == [3] * 100
