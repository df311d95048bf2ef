"""Reads what has changed between two marked snapshots (rule 35 of `protocol.md`).

A node first lists the changed keys from its key logs, and then sends their records from the newer
snapshot. So a key that was written many times is read once, and the cost does not depend on the
size of the store. `kvstore.node.snapshot_changes` is the server side.
"""

from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from kvstore.backup.nodes import MarkedSnapshot, Nodes, SnapshotLost
from kvstore.cluster.records import unpack_version
from kvstore.wire.protocol import LISTED_SLOTS_MAX, READ_KEYS_MAX, LogRange

DELETED: Final = b""
"""The record of a deleted key."""


class TooManyChanges(Exception):
    """The changed keys and their records exceed the caller's limit."""


@dataclass
class Changes:
    """The difference between two snapshots."""

    rows: dict[int, dict[bytes, bytes]] = field(default_factory=dict)
    """For each slot with changes: the changed keys in order, with their records or `DELETED`."""
    unproven: list[int] = field(default_factory=list)
    """The slots whose changes no node can prove. The caller must read them whole."""
    size_bytes: int = 0
    """The size of the keys and records in ``rows``."""


async def read_changes(
    nodes: Nodes, old: MarkedSnapshot, new: MarkedSnapshot, bytes_max: int
) -> Changes:
    """Return the changes from ``old`` to ``new``. Only ``new`` must still be kept by the nodes.

    Raises:
        TooManyChanges: the changes are larger than ``bytes_max``.
        SnapshotLost: all nodes that had a changed slot have failed.
    """
    holders = new.snapshot.holders
    if old.snapshot.cluster_id != new.snapshot.cluster_id:
        return Changes(unproven=[*range(len(holders))])
    changes = Changes()
    left = [slot for slot in range(len(holders)) if old.state(slot) != new.state(slot)]
    lost: dict[int, SnapshotLost] = {}
    for place, address in enumerate(new.snapshot.nodes):
        reading = _Reading(nodes, address, old, new, bytes_max - changes.size_bytes)
        try:
            proven = await reading.run([slot for slot in left if place in holders[slot]])
        except SnapshotLost as error:
            lost[place] = error
            continue
        changes.rows |= {slot: rows for slot, rows in proven.items() if rows}
        changes.size_bytes += reading.size_bytes
        left = [slot for slot in left if slot not in proven]
    for slot in left:
        if all(place in lost for place in holders[slot]):
            raise lost[holders[slot][0]]
    changes.unproven = left
    return changes


@dataclass
class _Reading:
    """Reads the changes that one node can prove."""

    nodes: Nodes
    address: str
    old: MarkedSnapshot
    new: MarkedSnapshot
    bytes_max: int
    size_bytes: int = 0

    async def run(self, slots: list[int]) -> dict[int, dict[bytes, bytes]]:
        """Return the changed rows of each of these slots for which the node has proof."""
        exists = await self._list_keys(slots)
        rows = {slot: dict.fromkeys(sorted(keys), DELETED) for slot, keys in exists.items()}
        # Deleted keys are not looked up: each seek would walk over all the tombstones after it.
        unread = ((slot, key) for slot in exists for key in rows[slot] if exists[slot][key])
        batch: list[tuple[int, bytes]] = []
        while batch := [*batch, *islice(unread, READ_KEYS_MAX - len(batch))]:
            records = await self.nodes.read_records(self.new.snapshot, batch, self.address)
            self._count(sum(map(len, records)))
            for (slot, key), record in zip(batch, records, strict=False):
                rows[slot][key] = record
            del batch[: len(records)]
        return rows

    async def _list_keys(self, slots: list[int]) -> dict[int, dict[bytes, bool]]:
        """Return the changed keys of each slot with proof, and whether each key exists now."""
        exists: dict[int, dict[bytes, bool]] = {slot: {} for slot in slots}
        above = {slot: unpack_version(self.old.position(slot))[1] for slot in slots}
        while above:
            ranges = [
                LogRange(slot, self.old.position(slot), sequence)
                for slot, sequence in islice(above.items(), LISTED_SLOTS_MAX)
            ]
            pages = await self.nodes.list_changes(self.old, self.new, ranges, self.address)
            for slot, page in pages.items():
                del above[slot]
                if page is None:
                    self.size_bytes -= sum(map(len, exists.pop(slot)))
                    continue
                self._count(sum(len(key) for key in page.exists if key not in exists[slot]))
                exists[slot] |= page.exists
                if page.more:
                    above[slot] = page.sequence
        return exists

    def _count(self, size_bytes: int) -> None:
        self.size_bytes += size_bytes
        if self.size_bytes > self.bytes_max:
            raise TooManyChanges
