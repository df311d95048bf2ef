"""Snapshots of a simulated cluster, each of which must hold whole batches and the whole bank."""

from typing import TYPE_CHECKING, Any

from kvstore.cluster.records import decode_record, is_intact
from kvstore.values.codec import unpack_value
from kvstore.wire.protocol import Rows, Snapshot, SnapshotQuery, TakeSnapshot
from tests.simulation.checkers.linearizability import torn_batches
from tests.simulation.runtime.machines import PORT
from tests.simulation.workloads import bank, phantoms

if TYPE_CHECKING:
    import asyncio

    from kvstore.wire.protocol import SnapshotReply
    from tests.simulation.runtime.machines import Machine
    from tests.simulation.search.world import World


def begin_snapshot(machine: Machine) -> asyncio.Task[SnapshotReply]:
    """Let a running node take a snapshot of its cluster."""
    assert machine.node is not None
    assert machine.process is not None
    snapshots = machine.node.snapshots
    snapshots.coordinator._transport._finalizer.detach()  # simulated processes never close it
    return machine.process.spawn(snapshots.answer(SnapshotQuery(1, TakeSnapshot())))


def read_snapshot(machines: list[Machine], snapshot: Snapshot) -> dict[str, Any] | None:
    """Return all keys and values of a snapshot; None if a slot has no readable copy any more."""
    nodes = {f"{machine.host}:{PORT}": machine.node for machine in machines if machine.node}
    values: dict[str, Any] = {}
    for slot, places in enumerate(snapshot.holders):
        holders = filter(None, (nodes.get(snapshot.nodes[place]) for place in places))
        for node in holders:
            page = node.snapshots.participant._read(snapshot.snapshot, slot, b"")
            if isinstance(page, Rows) and all(is_intact(record) for _, record in page.rows):
                assert not page.more
                for key, record in page.rows:
                    values[key.decode()] = unpack_value(decode_record(record).value)
                break
        else:
            return None
    return values


class Backups:
    """The backups of one simulation."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._tasks: dict[object, asyncio.Task[SnapshotReply]] = {}
        """The last snapshot that each process has begun."""
        self.checked = 0

    def take(self, machine: Machine) -> None:
        """Begin a backup through this node, unless it is down or is taking one."""
        last = self._tasks.get(machine.process)
        if machine.node is None or (last is not None and not last.done()):
            return
        if self._world.plan.transactions:
            self._tasks[machine.process] = task = begin_snapshot(machine)
            task.add_done_callback(self._check)

    def _check(self, task: asyncio.Task[SnapshotReply]) -> None:
        world = self._world
        if task.cancelled() or not isinstance(snapshot := task.result().answer, Snapshot):
            return
        values = read_snapshot(world.machines, snapshot)
        world.universe.note("backup", values is not None)
        if values is not None:
            self.checked += 1
            faults = bank.faults_of(values, tag="") + phantoms.faults_of(values)
            world.bank.faults += [f"in a backup, {fault}" for fault in faults]
            if torn := torn_batches(values, world.history.events):
                world.bank.faults.append(f"a backup has a part of {torn[0]}")
        for _, node in world.nodes():
            node.snapshots.participant._end(snapshot.snapshot)
