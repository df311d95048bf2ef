"""What a change of the primary must not bring back: expired keys, and old states in backups."""

import pytest

from kvstore.client.lowlevel import async_run_flow
from kvstore.cluster.operations import ABSENT, Atomic, Check, Done
from kvstore.cluster.records import decode_record
from kvstore.cluster.replication.slot import Primary
from kvstore.node.snapshots.coordinator import UNCONFIRMED_S, SnapshotCoordinator
from kvstore.values.codec import unpack_value
from kvstore.wire.protocol import HoldWrites, NoSnapshot, Snapshot, SnapshotQuery, TakeSnapshot
from tests.simulation.planted import replication as planted
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.runtime.machines import PORT


def leads(machine):
    role = machine.node.table.slots[0].role
    return isinstance(role, Primary) and role.serving


def cluster_with_a_key():
    """Return a cluster with one slot, its primary, and the other machines."""
    cluster = CalmCluster(slot_count=1)
    cluster.call(cluster.caller.client.put("key", "old"))
    (primary,) = filter(leads, cluster.machines)
    return cluster, primary, [machine for machine in cluster.machines if machine is not primary]


def check_absence(core, deadline):
    return (yield from core.execute_one(Atomic([Check(b"key", ABSENT)]), b"key", deadline))


def value_after_a_check_for_absence():
    cluster, primary, others = cluster_with_a_key()
    db = cluster.caller.client
    primary.node.table._expiry.tick = lambda _: None  # only the check may delete the key
    cluster.call(db.put("key", "old", ttl=60))
    for machine in cluster.machines:
        machine.clock.skew_ms = 61_000
    core, expired_ms = primary.node.table.reads.ctx, primary.clock.unix_ms()
    assert cluster.universe.run(cluster.universe.now + 5, lambda: core.unix_ms >= expired_ms)
    assert isinstance(cluster.call(async_run_flow(db, check_absence)), Done)
    primary.crash(silently=False)
    for machine in others:
        machine.clock.skew_ms = 0
    return cluster.call(db.get("key"))


@pytest.mark.long
def test_a_key_that_was_checked_as_absent_does_not_return_with_a_slower_clock():
    assert value_after_a_check_for_absence() is None


@pytest.mark.long
def test_a_check_that_leaves_the_expired_key_is_noticed(monkeypatch):
    planted.checked_key_stays(monkeypatch)
    assert value_after_a_check_for_absence() == "old"


def depose(cluster, primary, others):
    """Cut the primary off, and write a new value without it; return the successor."""
    network = cluster.caller.process.network
    for host in [cluster.caller.process.host, *(machine.host for machine in others)]:
        network.cut([(host, primary.host), (primary.host, host)])
    cluster.call(cluster.caller.client.put("key", "new"))
    assert leads(primary), "it has not heard of its successor"
    (successor,) = filter(leads, others)
    return successor


def value_in_snapshot(cluster, coordinator, *, is_confirmed=None):
    """Return the key's value in a new snapshot, None if its slot is missing, or the refusal."""
    snapshots = coordinator.node.snapshots
    snapshots.coordinator._transport._finalizer.detach()  # simulated processes never close it
    task = coordinator.process.spawn(snapshots.answer(SnapshotQuery(1, TakeSnapshot(partial=True))))
    assert cluster.universe.run(cluster.universe.now + 100, task.done)
    answer = task.result().answer
    if not isinstance(answer, Snapshot):
        return answer
    assert is_confirmed in (None, answer.is_confirmed)
    if not answer.holders[0]:
        return None
    address = answer.nodes[answer.holders[0][0]]
    (holder,) = (each for each in cluster.machines if f"{each.host}:{PORT}" == address)
    ((_, record),) = holder.node.snapshots.participant._read(answer.snapshot, 0, b"").rows
    return unpack_value(decode_record(record).value)


@pytest.mark.long
def test_a_primary_that_is_cut_off_leaves_the_snapshot_to_the_others():
    cluster, primary, others = cluster_with_a_key()
    successor = depose(cluster, primary, others)
    assert isinstance(value_in_snapshot(cluster, primary), NoSnapshot)
    assert value_in_snapshot(cluster, successor, is_confirmed=True) == "new"


@pytest.mark.long
def test_a_snapshot_without_a_quorum_is_noticed(monkeypatch):
    planted.backup_unconfirmed(monkeypatch)
    cluster, primary, others = cluster_with_a_key()
    depose(cluster, primary, others)
    assert value_in_snapshot(cluster, primary) == "old"


@pytest.mark.long
@pytest.mark.parametrize(("is_planted", "expected"), [(False, None), (True, "old")])
def test_a_deposed_primary_does_not_stand_in_for_a_late_successor(
    is_planted, expected, monkeypatch
):
    """The coordinator reaches the deposed primary, and the successor misses the hold."""
    if is_planted:
        planted.backup_trusts_any_primary(monkeypatch)
        planted.backup_unconfirmed(monkeypatch)
    cluster, primary, others = cluster_with_a_key()
    successor = depose(cluster, primary, others)
    (follower,) = (machine for machine in others if machine is not successor)

    async def ask_all_but_the_successor(self, addresses, ask, seconds):
        """Bypass the network, over which the primary would also learn that it is deposed."""
        asked = [primary, follower] if isinstance(ask, HoldWrites) else cluster.machines
        nodes = {f"{machine.host}:{PORT}": machine.node for machine in asked}
        return {
            address: (await nodes[address].snapshots.answer(SnapshotQuery(1, ask))).answer
            for address in addresses
            if address in nodes
        }

    monkeypatch.setattr(SnapshotCoordinator, "_ask", ask_all_but_the_successor)
    assert value_in_snapshot(cluster, follower) == expected


@pytest.mark.long
def test_the_last_copy_is_backed_up_after_a_warning():
    cluster, primary, others = cluster_with_a_key()
    for machine in others:
        machine.crash(silently=False)
    begun = cluster.universe.now
    while isinstance(found := value_in_snapshot(cluster, primary, is_confirmed=False), NoSnapshot):
        assert "lacks any writes" in found.why
        assert cluster.universe.now < begun + 2 * UNCONFIRMED_S
        cluster.pass_time(3)
    assert found == "old"
    assert cluster.universe.now >= begun + UNCONFIRMED_S
