"""Decides which full copies of a returning member continue while disk space is short (rule 11).

A copy takes space beside the content that it replaces, and frees that content only when it is
complete. If all copies grew at once, they could fill the disk before any of them is complete. So
older copies have priority, and the oldest always continues. The others pause and keep their pages.
The number that continue follows the free space, so that a large disk still shares its fsyncs among
many copies.

If the oldest copy does not fit otherwise, it drops the younger ones. Until it ends, they then store
nothing, not even the key log of a first page, which would take the same space again.

The copies of a new member free nothing, so they never pause.
"""

from itertools import dropwhile
from operator import indexOf

from kvstore.cluster.replication.slot import Copy, Slot
from kvstore.cluster.replication.space import Disks

SPACE_DIVISOR = 8
"""A copy with n older ones may take 1/n of the free space divided by this. A thousand copies then
take less than half of the space."""

FIRST_PAGE_DIVISOR = 2
"""Replaces `SPACE_DIVISOR` for a first page, which has already been sent."""

FREEING_MS = 30_000
"""Time that the storage engine gets to free deleted content. Meanwhile a copy that lacks room
pauses; afterwards it is measured (`replication.copying`)."""


class CopyOrder:
    """The members of this node that are receiving a full copy, in order of priority."""

    def __init__(self, disks: Disks) -> None:
        self._disks = disks
        self.slots: dict[int, Slot] = {}
        """By slot number. `scheduling.incoming_copies` removes those whose copy has ended."""
        self._freeing_until_ms = 0

    def put_last(self, slot: Slot) -> None:
        """Give the copy of a slot the lowest priority."""
        self.slots.pop(slot.number, None)
        self.slots[slot.number] = slot

    def note_deleted(self, slot: Slot, now_ms: int) -> None:
        """Record that the copy of a slot has ended, and one of its two generations was deleted."""
        self.slots.pop(slot.number, None)
        self._freeing_until_ms = now_ms + FREEING_MS

    def count_older(self, slot: Slot) -> int:
        """Return the number of copies that have priority over that of a slot."""
        return indexOf(self.slots, slot.number) if self._may_pause(slot) else 0

    def younger(self, slot: Slot) -> list[tuple[Slot, Copy]]:
        """Return the copies that may be dropped to make room for that of a slot."""
        others = [*dropwhile(lambda other: other is not slot, self.slots.values())][1:]
        return [(other, other.copy) for other in others if other.copy and self._may_pause(other)]

    def must_pause(self, slot: Slot, copy: Copy, older: int, now_ms: int) -> bool:
        """Return whether a copy must not fetch its next page; ``older`` is its `count_older`."""
        if self.must_leave_room(slot):
            return True
        if not self._may_pause(slot) or copy.counted_to is not None:
            return False
        if copy.required_bytes and not self._disks.has_room(copy.required_bytes):
            return older > 0 or now_ms < self._freeing_until_ms
        size = max(copy.stored_bytes, copy.required_bytes)
        return older > 0 and not self._disks.has_room(SPACE_DIVISOR * older * size)

    def must_leave_room(self, slot: Slot) -> bool:
        """Return whether a copy must store nothing, because the oldest needs the space it freed."""
        if not self._may_pause(slot):
            return False
        oldest = next(iter(self.slots.values()))
        has_dropped_others = oldest.copy is not None and oldest.copy.has_dropped_others
        return oldest is not slot and (oldest.is_emptied or has_dropped_others)

    def admits_first_page(self, slot: Slot, size: int) -> bool:
        """Return whether the older copies leave room for the records of a copy's first page."""
        older = self.count_older(slot)
        return older == 0 or self._disks.has_room(FIRST_PAGE_DIVISOR * older * size)

    def _may_pause(self, slot: Slot) -> bool:
        # An election waits for a candidate's copy, and an emptied member has nothing else.
        is_candidate = slot.copy is not None and slot.copy.ballot.node != slot.copy.source
        return slot.number in self.slots and not (is_candidate or slot.is_emptied)
