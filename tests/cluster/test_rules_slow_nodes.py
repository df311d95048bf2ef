"""Rules 37 and 38: the time that timers allow for fsyncs, and which nodes count as slow."""

import pytest

from kvstore.cluster.replication.slow_nodes import SUSPECT_MS, SlowNodes, Standing, outliers
from kvstore.cluster.replication.speeds import SpeedReport, Speeds, rounded_sync_ms
from tests.simulation.planted.elections import growth_survives_a_reconnection
from tests.support.core_harness import Cluster

MINUTE_MS = 60_000


def disks(*times_ms):
    return {node: SpeedReport(rounded_sync_ms(ms)) for node, ms in enumerate(times_ms, 1)}


def links(*congested):
    return {node: SpeedReport(0, peers) for node, peers in enumerate(congested, 1)}


@pytest.mark.parametrize(
    ("reachable", "expected_ms"), [({1, 2, 3}, 256), ({1, 3}, 16_384), ({3}, 0)]
)
def test_r37_a_commit_waits_for_the_fastest_reachable_majority(reachable, expected_ms):
    speeds = Speeds(reachable)
    for node, report in disks(1, 100, 10**9).items():
        speeds.learn(node, report)
    assert speeds.commit_ms((1, 2, 3)) == expected_ms


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        (disks(1, 1, 600), {3: "disk"}),
        (disks(600, 600, 60_000), {3: "disk"}),
        (disks(1, 1, 1, 600, 600), {4: "disk", 5: "disk"}),
        (disks(1, 1, 500), {}),
        (disks(400, 450, 550), {}),
        (disks(1, 600, 600), {}),
        (disks(1, 600), {}),
        (disks(600), {}),
        (links((3,), (3,), ()), {3: "links"}),
        (links((), (), (1, 2)), {3: "links"}),
        (links((3,), (), (1,)), {}),
        (links((2,), (3,), (1,)), {}),
        (links((2, 3), (), (), (), ()), {}),
        (links((9,), (9,)), {}),
    ],
)
def test_r38_an_outlier_is_much_slower_than_most_nodes(reports, expected):
    assert outliers(reports) == expected


def test_r38_each_relapse_doubles_the_recovery_until_the_node_stays_healthy():
    nodes = SlowNodes()
    now_ms = 0

    def minutes_of_recovery():
        nonlocal now_ms
        for expected in (Standing.SUSPECT, Standing.SLOW, Standing.SLOW):
            now_ms += SUSPECT_MS
            nodes.update(disks(1, 1, 600), now_ms)
            assert nodes.standings == {3: expected}
        slow_at_ms = now_ms
        while nodes.standings:
            now_ms += MINUTE_MS
            nodes.update(disks(1, 1, 1), now_ms)
        return (now_ms - slow_at_ms) // MINUTE_MS

    assert [minutes_of_recovery() for _ in range(7)] == [1, 2, 4, 8, 16, 32, 32]
    now_ms += 32 * MINUTE_MS
    assert minutes_of_recovery() == 1


@pytest.mark.parametrize("is_planted", [False, True])
def test_r37_failed_elections_get_more_time_until_a_connection_opens(is_planted, monkeypatch):
    if is_planted:
        growth_survives_a_reconnection(monkeypatch)
    cluster = Cluster()
    cluster.hold(1, 2)
    cluster.hold(1, 3)
    table = cluster.nodes[1].table
    slot = table.slots[0]

    def seconds_of_an_election():
        table.takeovers.renew_ballot(slot)
        candidate = slot.role
        waited_ms = 0
        while slot.role is candidate:
            cluster.pass_time(500)
            waited_ms += 500
        return waited_ms // 1_000

    assert [seconds_of_an_election() for _ in range(3)] == [1, 4, 16]
    table.peer_up(2)
    assert seconds_of_an_election() == (64 if is_planted else 1)


def test_r38_a_node_that_was_congested_replaces_a_slow_disk_but_no_congested_primary():
    nodes = SlowNodes()
    for now_ms in (0, SUSPECT_MS):
        nodes.update(links((2, 3), (), ()), now_ms)
    for now_ms in (10_000, 10_000 + SUSPECT_MS):
        nodes.update(links((), (1, 3), ()), now_ms)
    assert not nodes.may_replace(1, primary=2)
    assert nodes.may_replace(3, primary=2)
    nodes.update(disks(1, 9_000, 1), 20_000)
    assert nodes.may_replace(1, primary=2)
