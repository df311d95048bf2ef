"""Rule 37: with slow disks, a cluster is slow but works. All times are virtual."""

import pytest

from tests.simulation.planted import elections as planted_elections
from tests.simulation.runtime.calm_cluster import CalmCluster

pytestmark = pytest.mark.long

SLOTS = 16
KEYS = [f"k{number}" for number in range(12)]


def set_sync_time(machines, seconds):
    for machine in machines:
        machine.disk.next_sync_seconds = lambda: seconds


def led_by(*machines):
    """Return the numbers of the slots that these machines serve."""
    return {n for m in machines if m.node for n, _ in m.node.table.led_of(range(SLOTS))}


def happens_within(cluster, seconds, condition):
    end = cluster.universe.now + seconds
    while not condition() and cluster.universe.now < end:
        cluster.pass_time(0.1)
    return bool(condition())


def fails_over_within(seconds, *sync_seconds):
    """Give the other nodes these fsync times, and kill the last one."""
    cluster = CalmCluster(SLOTS, nodes=len(sync_seconds) + 1)
    *survivors, victim = cluster.machines
    for machine, sync_s in zip(survivors, sync_seconds, strict=True):
        set_sync_time([machine], sync_s)
    victim.crash(silently=False)
    return happens_within(cluster, seconds, lambda: len(led_by(*survivors)) == SLOTS)


@pytest.mark.parametrize("sync_seconds", [(0.6, 0.6), (5, 5), (0.001, 0.6), (0.001, 5), (2,) * 4])
def test_a_failover_takes_a_few_fsyncs(sync_seconds):
    assert fails_over_within(1 + 6 * max(sync_seconds), *sync_seconds)


def test_an_election_with_a_fixed_time_is_noticed(monkeypatch):
    planted_elections.timers_ignore_fsyncs(monkeypatch)
    assert not fails_over_within(31, 5, 5)


def test_a_slow_voter_that_sends_no_reports_gets_more_time(monkeypatch):
    planted_elections.timers_ignore_fsyncs(monkeypatch)
    assert fails_over_within(90, 0.001, 2)
    planted_elections.election_time_does_not_grow(monkeypatch)
    assert not fails_over_within(90, 0.001, 2)


@pytest.mark.parametrize("sync_s", [0.6, 5])
def test_a_whole_cluster_restarts(sync_s):
    cluster = CalmCluster(SLOTS)
    before = [*map(led_by, cluster.machines)]
    set_sync_time(cluster.machines, sync_s)
    for machine in cluster.machines:
        machine.crash(silently=False)
    for machine in cluster.machines:
        machine.start()
    assert happens_within(
        cluster, 3 + 8 * sync_s, lambda: [*map(led_by, cluster.machines)] == before
    )


def batch_commits(slow_nodes):
    cluster = CalmCluster(SLOTS)
    client = cluster.caller.client
    for number in range(100):
        cluster.call(client.batch({"a": number, "b": number}))
    set_sync_time([cluster.machines[index] for index in slow_nodes], 4)
    task = cluster.caller.process.spawn(client.batch(dict.fromkeys(KEYS, 1), timeout=60))
    assert happens_within(cluster, 70, task.done)
    return task.exception() is None


@pytest.mark.parametrize("slow_nodes", [(0, 1, 2), (0, 1), (0, 2), (1, 2)])
def test_a_batch_across_tags_commits(slow_nodes):
    assert batch_commits(slow_nodes)


def test_timers_that_follow_the_lifetime_mean_are_noticed(monkeypatch):
    planted_elections.lifetime_mean_of_fsyncs(monkeypatch)
    assert not batch_commits((0, 1, 2))
