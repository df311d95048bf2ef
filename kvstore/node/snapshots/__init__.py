"""A consistent point-in-time snapshot of all slots of a cluster, for backups.

A backup must not contain a write without the writes that were acknowledged before it began. Slots
know nothing of each other, so the nodes agree on a snapshot: first *all* of them hold back new
writes, then each keeps a view of its state and resumes. A write that is in the kept state of one
slot began before the last node had stopped, so every write that was acknowledged before it is kept
too.

::

    coordinator ── hold ──> all nodes     new writes wait
                <── done ──
                ── keep ──> all nodes     cursor over the records; writes go on
                <── positions ──

Each node ends its hold by itself after `HOLD_MS`, so a coordinator that dies blocks no writer. A
node that resumed writes before it was told to keep its state reports that, and the coordinator
tries again. The same happens if a node became the primary of a slot meanwhile, because the previous
primary may have accepted writes.

A hold lasts for a round trip to the most distant node that takes part. So the coordinator measures
the round trips, and first asks only the nodes for which `HOLD_MS` is enough. If their snapshot is
incomplete, it includes the distant nodes, with a limit of up to `HOLD_MS_MAX`.

A primary may have been deposed without knowing it, and its successor may not answer. So the
coordinator also looks at the ballots of the other copies (rule 6 of `protocol.md`,
`coordinator._merge_reports`).

A snapshot has no hidden records, so it must not have the decision of a transaction whose other
writes are still in an intent (rule 30 of `protocol.md`). Each node reports such *unfinished*
participants, and the coordinator then discards the snapshot. To make that rare, a *drain* precedes
the hold: the nodes decide no transaction and finish the decided ones. Only the report matters for
correctness.

Keeping a state costs nothing: a cursor sees the table as it was when the cursor was created.
Replicas keep their state too. Those at the same position as the primary have the same records, so a
backup can read from any of them and survives the failure of a node. While a snapshot is kept, the
content of replaced large values is not garbage-collected.

A log position identifies a slot's data only within one history: a cluster that was rolled back or
cloned reaches the same positions again with other writes. So a node draws a random *state id* when
a snapshot first finds a slot at a position, and reports that id until the position changes. The ids
are never stored, so a copy of the disk has none. A restored memory image has only ids of states
from before the histories diverged. Equal positions with equal ids therefore mean equal data.

A continuous backup reads only what has changed since its previous snapshot (`snapshot_changes`).
"""

from collections.abc import Callable

from kvstore.cluster.slot_table import SlotTable
from kvstore.node.backup_times import BackupTimes
from kvstore.node.dependencies import Dependencies
from kvstore.node.roster import Roster
from kvstore.node.routing.router import Router
from kvstore.node.snapshots.coordinator import SnapshotCoordinator
from kvstore.node.snapshots.participant import SnapshotParticipant
from kvstore.wire.protocol import SnapshotQuery, SnapshotReply, TakeSnapshot


class Snapshots:
    """Passes each snapshot request to this node's coordinator or participant."""

    def __init__(
        self,
        deps: Dependencies,
        table: SlotTable,
        router: Router,
        wake: Callable[[], None],
        roster: Roster,
    ) -> None:
        self.times = BackupTimes(deps)
        self.participant = SnapshotParticipant(deps, table, router, wake, self.times)
        self.coordinator = SnapshotCoordinator(deps, table, roster, self.times, self.participant)

    async def answer(self, query: SnapshotQuery) -> SnapshotReply:
        """Handle a snapshot request from a backup client or from the coordinating node."""
        match query.ask:
            case TakeSnapshot(for_point=True):
                return SnapshotReply(query.id, await self.coordinator.take_point())
            case TakeSnapshot() as take:
                return SnapshotReply(query.id, await self.coordinator.take_snapshot(take))
            case _:
                return await self.participant.answer(query)

    async def close(self) -> None:
        """Forget all snapshots."""
        self.participant.close()
        await self.coordinator.close()
