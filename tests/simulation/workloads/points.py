"""A continuous backup of a simulated cluster. Each point must equal a full read of its snapshot.

The backup's real requests cross the simulated network. Only the folder is left out.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, fields

from kvstore.backup.changes import DELETED, Changes, read_changes
from kvstore.backup.continuous.schedule import pause_s
from kvstore.backup.nodes import MarkedSnapshot, Nodes, SnapshotLost
from kvstore.client.address import Target
from kvstore.client.core import ClientCore
from kvstore.cluster.records import BALLOT_BYTES, are_intact
from kvstore.errors import Unavailable
from kvstore.wire.protocol import Rows, Snapshot
from tests.simulation.runtime.machines import PORT, Caller, Machine
from tests.simulation.runtime.process_loop import Violation
from tests.simulation.search.plan import Plan, rng_of

Records = dict[bytes, bytes]


@dataclass(frozen=True)
class PlanWithPoints(Plan):
    """A plan in which a continuous backup runs during the faults."""

    point_seconds: float = 1.0


def with_points(seed: int, plan: Plan) -> PlanWithPoints:
    """Add a continuous backup to a seed's plan."""
    parts = {field.name: getattr(plan, field.name) for field in fields(plan)}
    seconds = rng_of(seed, "points").choice((0.2, 0.7, 2.0))
    seconds += 4 * plan.speeds.sync_seconds if plan.speeds else 0  # such a run is much longer
    return PlanWithPoints(**parts, point_seconds=seconds)


class Points:
    """Takes points in the process of ``caller``, and checks each of them."""

    def __init__(self, machines: list[Machine], caller: Caller) -> None:
        self._machines = {f"{machine.host}:{PORT}": machine for machine in machines}
        seeds = [address for address, machine in self._machines.items() if not machine.joins]
        core = ClientCore(seeds, now=caller.process.time, chance=caller.rng)
        self.nodes = Nodes(Target(seeds, timeout=5.0, connect_timeout=2.0), core)
        self.last: MarkedSnapshot | None = None
        self.slots: list[Records] = []
        """The content of the last point."""
        self.counts: Counter[str] = Counter()
        self.stopping = False

    async def run(self, every_s: float, *, backs_off: bool = False) -> None:
        """Take points until `stopping` is set.

        With ``backs_off``, attempts become rarer after failures, as those of the real backup do. On
        slow disks, transactions need that time between the drains.
        """
        failures = 0
        while not self.stopping:
            failures += 1
            with suppress(Unavailable, SnapshotLost):
                await self.take()
                failures = 0
            await asyncio.sleep(every_s)
            for _ in range(int(pause_s(every_s, 0, failures) - every_s) if backs_off else 0):
                if not self.stopping:
                    await asyncio.sleep(1)
        await self.nodes.close()

    async def take(self, bytes_max: int = 2**30) -> Changes | None:
        """Take one point. Return its changes, or None for the first point."""
        for machine in self._machines.values():
            if machine.node is not None:  # simulated processes end without closing it
                machine.node.snapshots.coordinator._transport._finalizer.detach()
        new = await self.nodes.take_marked_snapshot(self.last)
        changes = None
        try:
            slots = [self._read(new.snapshot, slot) for slot in range(len(new.snapshot.holders))]
            if self.last is not None:
                changes = await read_changes(self.nodes, self.last, new, bytes_max)
                self._compare(self.last, new, changes, slots)
        finally:
            await self.nodes.end(new.snapshot, is_complete=False)
        self.last = new
        self.slots = slots
        return changes

    def _compare(
        self, old: MarkedSnapshot, new: MarkedSnapshot, changes: Changes, slots: list[Records]
    ) -> None:
        self.counts.update(points=1, unproven=len(changes.unproven))
        for slot, expected in enumerate(slots):
            if slot in changes.unproven:
                continue
            merged = self.slots[slot] | changes.rows.get(slot, {})
            found = {key: record for key, record in merged.items() if record != DELETED}
            if wrong := sorted({key for key, _ in found.items() ^ expected.items()}):
                raise Violation(f"a point differs from its snapshot in slot {slot}: {wrong}")
            if old.position(slot)[:BALLOT_BYTES] != new.position(slot)[:BALLOT_BYTES]:
                self.counts["failovers"] += 1

    def _read(self, snapshot: Snapshot, slot: int) -> Records:
        """Read a whole slot directly, if possible not from the node that lists its changes."""
        for place in reversed(snapshot.holders[slot]):
            node = self._machines[snapshot.nodes[place]].node
            records: Records = {}
            while node is not None:
                page = node.snapshots.participant._read(
                    snapshot.snapshot, slot, max(records, default=b"")
                )
                if not isinstance(page, Rows) or not are_intact([row[1] for row in page.rows]):
                    break
                records.update(page.rows)
                if not page.more:
                    return records
        raise SnapshotLost
