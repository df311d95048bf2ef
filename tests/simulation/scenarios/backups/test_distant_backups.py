"""Snapshots of a cluster with a distant node, and how long they hold writes, in virtual time."""

import pytest

from kvstore.node.snapshots.participant import HOLD_MS, HOLD_MS_MAX, SnapshotParticipant
from kvstore.wire.protocol import (
    EndSnapshot,
    HoldWrites,
    SnapshotQuery,
    TakeSnapshot,
)
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.runtime.held_steps import TransactingCluster
from tests.simulation.scenarios.transactions.test_transaction_progress import (
    BALANCE,
    SteadyWriters,
    open_accounts,
)
from tests.simulation.workloads.backups import read_snapshot

pytestmark = pytest.mark.long

TAKE = TakeSnapshot(partial=True)


@pytest.fixture
def limits_ms(monkeypatch):
    """The limit of each hold that any node begins."""
    limits = []
    hold = SnapshotParticipant._hold_writes

    def recording(self, snapshot, limit_ms):
        limits.append(limit_ms)
        return hold(self, snapshot, limit_ms)

    monkeypatch.setattr(SnapshotParticipant, "_hold_writes", recording)
    return limits


def move_away(cluster, machine, round_trip_ms):
    network = cluster.caller.process.network
    local_delay = network.delay

    def delay(here, there):
        is_distant = (here == machine.host) != (there == machine.host)
        return local_delay(here, there) + is_distant * round_trip_ms / 2_000

    network.delay = delay
    cluster.pass_time(1)


def ask(cluster, machine, request):
    snapshots = machine.node.snapshots
    snapshots.coordinator._transport._finalizer.detach()  # simulated processes never close it
    task = machine.process.spawn(snapshots.answer(SnapshotQuery(1, request)))
    cluster.universe.run(cluster.universe.now + 5, task.done)
    return task.result().answer


@pytest.mark.parametrize(("round_trip_ms", "coordinator"), [(24, 0), (40, 0), (200, 0), (160, 2)])
def test_a_snapshot_with_a_distant_node_is_complete(round_trip_ms, coordinator, monkeypatch):
    cluster = TransactingCluster(monkeypatch)
    accounts = open_accounts(cluster, 100)
    SteadyWriters(cluster, accounts)
    move_away(cluster, cluster.machines[2], round_trip_ms)
    for _ in range(3):
        snapshot = ask(cluster, cluster.machines[coordinator], TAKE)
        assert all(snapshot.holders)
        assert not snapshot.may_split_transactions
        assert snapshot.held_ms < 2 * round_trip_ms  # a simulated link has one packet in flight
        values = read_snapshot(cluster.machines, snapshot)
        assert sum(map(values.get, accounts)) == 100 * BALANCE
        for machine in cluster.machines:
            ask(cluster, machine, EndSnapshot(snapshot.snapshot))
            assert not machine.node.snapshots.participant.needs_content
        cluster.pass_time(0.3)


def test_a_local_cluster_with_transactions_needs_one_short_hold(monkeypatch, limits_ms):
    cluster = TransactingCluster(monkeypatch)
    SteadyWriters(cluster, open_accounts(cluster, 100), transferring=8)
    assert all(ask(cluster, cluster.home, TAKE).holders)
    assert limits_ms == [HOLD_MS] * 3


def test_a_distant_node_that_leads_no_slot_delays_no_write(limits_ms):
    cluster = CalmCluster(slot_count=1)
    distant, nearby = (m for m in cluster.machines if not m.node.table.slots[0].serving)
    move_away(cluster, distant, 200)
    snapshot = ask(cluster, nearby, TAKE)
    assert all(snapshot.holders)
    assert snapshot.held_ms < 5
    assert limits_ms == [HOLD_MS] * 2


def test_a_node_that_is_too_distant_for_any_hold_delays_no_write(limits_ms):
    cluster = CalmCluster(slot_count=8)
    move_away(cluster, cluster.machines[2], 400)
    assert ask(cluster, cluster.machines[0], TAKE).held_ms < 5
    assert limits_ms == [HOLD_MS] * 2


def test_nodes_that_ignore_the_longer_limit_still_give_a_partial_snapshot(monkeypatch):
    hold = SnapshotParticipant._hold_writes
    monkeypatch.setattr(
        SnapshotParticipant, "_hold_writes", lambda self, id_, _: hold(self, id_, HOLD_MS)
    )
    cluster = CalmCluster(slot_count=8)
    move_away(cluster, cluster.machines[2], 120)
    assert 0 < ask(cluster, cluster.machines[0], TAKE).holders.count([]) < 8


def test_a_hold_ends_with_its_snapshot_or_at_the_longest_limit():
    cluster = CalmCluster(slot_count=1)
    machine = cluster.machines[0]
    ask(cluster, machine, HoldWrites(1, limit_ms=HOLD_MS_MAX))
    ask(cluster, machine, EndSnapshot(2))
    assert machine.node.table.holds_writes
    ask(cluster, machine, EndSnapshot(1))
    assert not machine.node.table.holds_writes

    ask(cluster, machine, HoldWrites(3, limit_ms=60_000))
    cluster.pass_time(HOLD_MS_MAX / 1_000 - 0.01)
    assert machine.node.table.holds_writes
    cluster.pass_time(0.02)
    assert not machine.node.table.holds_writes
