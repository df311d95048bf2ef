"""Snapshots in virtual time, while clients write, and nodes are killed and cut off."""

import asyncio
import random
from contextlib import suppress

import pytest

from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.records import decode_record
from kvstore.errors import KVError
from kvstore.node.snapshots.coordinator import SnapshotCoordinator
from kvstore.node.snapshots.participant import SnapshotParticipant
from kvstore.values.codec import unpack_value
from kvstore.wire.protocol import (
    KeepSnapshot,
    NoSnapshot,
    Rows,
    Snapshot,
    SnapshotQuery,
    TakeSnapshot,
)
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.runtime.machines import PORT
from tests.simulation.seeds import chunks

SLOTS = 16
PAIRS = 6
SNAPSHOTS = 3


async def write_pairs(client, pair, rng):
    """Write rising numbers, each to the first key of a pair before the second."""
    number = 0
    while True:
        number += 1
        for name in ("first", "second"):
            while True:
                try:
                    await client.put(f"{name}:{pair}", number)
                    break
                except KVError:
                    await asyncio.sleep(0.05)
        await asyncio.sleep(rng.uniform(0, 0.02))


def snapshots_seen(seed):
    """Take snapshots of a busy cluster with faults; yield the numbers of all pairs in each."""
    random.seed(seed)
    rng = random.Random(seed)
    cluster = CalmCluster(slot_count=SLOTS, delay_seconds=0.002)
    universe, network = cluster.universe, cluster.caller.process.network
    writers = [cluster.another_caller(10 + pair) for pair in range(PAIRS)]
    for pair, writer in enumerate(writers):
        writer.process.spawn(write_pairs(writer.client, pair, rng))
    for _ in range(SNAPSHOTS):
        cluster.pass_time(rng.uniform(0, 0.2))
        victim = rng.choice(cluster.machines)
        fault = rng.choice(("none", "none", "kill", "cut"))
        if fault != "none":
            universe.at(universe.now + rng.uniform(0, 0.1), lambda v=victim, f=fault: hurt(v, f))
            universe.at(universe.now + 1, lambda v=victim: heal(v))

        def hurt(machine, fault):
            if fault == "kill" and machine.running:
                machine.crash(silently=False)
            elif fault == "cut":
                others = [m.host for m in cluster.machines if m is not machine]
                network.cut([p for o in others for p in ((o, machine.host), (machine.host, o))])

        def heal(machine):
            network.heal()
            if not machine.running:
                machine.start()

        asked = rng.choice([m for m in cluster.machines if m is not victim])
        answer = take(cluster, asked)
        if isinstance(answer, Snapshot):
            yield read(cluster, answer)
        cluster.pass_time(1.5)


def take(cluster, machine):
    """Let a node take a snapshot; return its answer."""
    snapshots = machine.node.snapshots
    snapshots.coordinator._transport._finalizer.detach()  # simulated processes never close it
    task = machine.process.spawn(snapshots.answer(SnapshotQuery(1, TakeSnapshot())))
    assert cluster.universe.run(cluster.universe.now + 100, task.done)
    return task.result().answer


def read(cluster, snapshot):
    """Return the numbers of all pairs in a snapshot, each slot from a random node that keeps it."""
    machines = {f"{machine.host}:{PORT}": machine for machine in cluster.machines}
    found = {}
    for slot, holders in enumerate(snapshot.holders):
        alive = [machines[snapshot.nodes[place]] for place in holders]
        alive = [machine for machine in alive if machine.node is not None]
        if not alive:  # the others were behind in this slot when the snapshot was taken
            return None
        rows = random.choice(alive).node.snapshots.participant._read(snapshot.snapshot, slot, b"")
        if isinstance(rows, NoSnapshot):  # it was killed and started since
            return None
        assert isinstance(rows, Rows)
        found |= {key: unpack_value(decode_record(record).value) for key, record in rows.rows}
        assert all(slot_of(key, SLOTS) == slot for key, _ in rows.rows)
    return [(found.get(b"first:%d" % n, 0), found.get(b"second:%d" % n, 0)) for n in range(PAIRS)]


@pytest.fixture(autouse=True)
def nodes_are_told_one_by_one(monkeypatch):
    """Let some time pass between the times at which the nodes keep their state."""
    ask = SnapshotCoordinator._ask

    async def one_by_one(self, addresses, what, seconds):
        if type(what) is not KeepSnapshot:
            return await ask(self, addresses, what, seconds)
        answers = {}
        for address in addresses:
            answers |= await ask(self, [address], what, seconds)
            await asyncio.sleep(0.01)
        return answers

    monkeypatch.setattr(SnapshotCoordinator, "_ask", one_by_one)


@pytest.mark.parametrize("seeds", chunks(40, size=2, quick=0))
def test_a_snapshot_has_no_write_without_those_before_it(seeds):
    seen = [pairs for seed in seeds for pairs in snapshots_seen(seed) if pairs is not None]
    assert len(seen) > len(seeds) * SNAPSHOTS // 2  # a fault hides some
    for pairs in seen:
        assert all(first - second in (0, 1) for first, second in pairs)


@pytest.mark.long
def test_nodes_that_keep_their_state_without_waiting_for_each_other_are_noticed(monkeypatch):
    """A planted bug: writes go on while the nodes keep the snapshot one after the other."""
    hold = SnapshotParticipant._hold_writes

    def holding_nothing(self, snapshot, limit_ms):
        answer = hold(self, snapshot, limit_ms)
        self._table.holds_writes = False
        return answer

    monkeypatch.setattr(SnapshotParticipant, "_hold_writes", holding_nothing)
    torn = 0
    for seed in range(4):
        with suppress(AssertionError):
            for pairs in snapshots_seen(seed):
                torn += any(first - second not in (0, 1) for first, second in pairs or ())
    assert torn
