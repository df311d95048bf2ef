"""Gathers a difference that comes in several pages, so that it is stored in one step (rule 11).

A page has the next entries of the source's key log, and the records that their keys had when the
page was read. The source keeps no state and goes on writing. If a key changes after its page was
read, that operation is in a later page, and so is the newer record. So once a page reaches the
sequence at which it was read, all pages together are the difference at that sequence, provided
that none of them was read later.

The pages stay in memory, so a crash or a lost page changes nothing on the disk. After a lost page
the source sends the first one again, and the receiver says how far it has come.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from kvstore.cluster.replication.messages import More

if TYPE_CHECKING:
    from kvstore.cluster.ballot import NodeId
    from kvstore.cluster.replication.context import Context
    from kvstore.cluster.replication.messages import Content, Install, Pulled
    from kvstore.cluster.replication.slot import Slot

DIFFERENCE_BYTES_MAX = 128 * 1_048_576
"""A larger difference becomes a whole copy: it waits in memory, and is written in one batch. Once
all differences of a node together are larger, only the oldest one goes on."""

ROW_BYTES = 128
"""What an entry or a record takes in memory besides its bytes."""

DISK_FACTOR = 2
"""A batch is on the disk twice for a while: in the write-ahead log, and in a table."""

FORGET_MS = 10_000
"""A difference is given up if no page arrives for this time."""


class Difference:
    """The pages that have arrived."""

    __slots__ = ("content_bytes", "entries", "origin", "read_at", "records", "source", "taken_ms")

    def __init__(self, source: NodeId, origin: tuple[object, ...]) -> None:
        self.source = source
        self.origin = origin
        """Ballot, the receiver's position and the common entry: equal in all pages."""
        self.entries: list[tuple[int, bytes]] = []
        self.records: dict[bytes, bytes | None] = {}
        self.read_at = 0
        """The source's sequence when it read the newest page."""
        self.content_bytes = self.taken_ms = 0

    @property
    def size_bytes(self) -> int:
        """What it takes in memory."""
        return self.content_bytes + ROW_BYTES * (len(self.entries) + len(self.records))

    @property
    def disk_bytes(self) -> int:
        """The room that it needs to be stored."""
        return DISK_FACTOR * self.content_bytes

    def is_continued_by(self, page: Content) -> bool:
        """Return whether this is the next page, and was not read before the last one."""
        end = self.entries[-1][0] if self.entries else None
        return page.after == end and page.position.sequence >= self.read_at

    def add(self, page: Content, now_ms: int) -> None:
        records = self.records
        replaced = [(key, records[key]) for key, _ in page.changes if key in records]
        self.content_bytes += stored_bytes(page.changes, page.entries) - stored_bytes(replaced, [])
        self.entries += page.entries
        records.update(page.changes)
        self.read_at, self.taken_ms = page.position.sequence, now_ms


def stored_bytes(
    changes: list[tuple[bytes, bytes | None]], entries: list[tuple[int, bytes]]
) -> int:
    """Return the size of records and key-log entries."""
    records = sum([len(key) + len(record or b"") for key, record in changes])
    return records + sum([len(raw) for _, raw in entries])


def is_too_long(entries: int) -> bool:
    """Return whether a difference with so many entries is too large, whatever their records."""
    return entries * ROW_BYTES > DIFFERENCE_BYTES_MAX


def gather(slot: Slot, sender: NodeId, message: Install | Pulled, ctx: Context) -> Content | None:
    """Take a page for this replica's position; return the whole difference with the last (R11)."""
    page, differences = message.content, ctx.differences
    if page.after is None and page.is_last:
        differences.pop(slot.number, None)
        size = stored_bytes(page.changes, [])
        # One page may be twice in the rest of the reserve: deletes may be waiting for it.
        if size and not _make_room(slot, size, size, ctx):
            return None
        ctx.disks.use(DISK_FACTOR * size)
        return page
    origin = message.ballot, message.base, page.common
    known = differences.get(slot.number)
    if known is None or known.origin != origin:
        has_to_wait = ctx.disks.goes_on_waiting(slot.number, ctx.now_ms)
        if page.after is not None or has_to_wait or not _has_memory(slot, ctx):
            return None
        known = differences[slot.number] = Difference(sender, origin)
    if known.is_continued_by(page):
        known.add(page, ctx.now_ms)
    elif page.after is None:  # the source has heard nothing for a while
        known.taken_ms = ctx.now_ms
    else:
        return None
    whole_bytes = known.disk_bytes * (known.read_at - page.common) // len(known.entries)
    whole_bytes = max(known.disk_bytes, min(whole_bytes, DISK_FACTOR * DIFFERENCE_BYTES_MAX))
    if not _make_room(slot, known.disk_bytes, whole_bytes, ctx):
        del differences[slot.number]
    elif known.entries[-1][0] == known.read_at:
        del differences[slot.number]
        ctx.disks.use(known.disk_bytes)
        changes = [*known.records.items()]
        return msgspec.structs.replace(page, entries=known.entries, changes=changes, after=None)
    elif known.size_bytes > DIFFERENCE_BYTES_MAX:
        del differences[slot.number]
        ctx.out.send[sender].append(More(slot.number, *origin, None, known.read_at))
    elif _has_memory(slot, ctx):
        ctx.out.send[sender].append(More(slot.number, *origin, known.entries[-1][0], known.read_at))
    return None


def _make_room(slot: Slot, size: int, whole_bytes: int, ctx: Context) -> bool:
    """Return whether a difference fits on the disk. The oldest one drops the others if it has to.

    Args:
        slot: The receiver.
        size: What the pages so far need.
        whole_bytes: An estimate for all pages. The slot waits for it if even these do not fit.
        ctx: Has the differences.
    """
    disks, differences = ctx.disks, ctx.differences
    if not disks.has_room(size):
        disks.wait(slot.number, whole_bytes, ctx.now_ms, ctx.now_ms)
        return False
    others = [number for number in differences if number != slot.number]
    if disks.has_room(size + sum(differences[number].disk_bytes for number in others)):
        return True
    is_oldest = next(iter(differences)) == slot.number
    for number in others if is_oldest else ():
        del differences[number]
    return is_oldest


def _has_memory(slot: Slot, ctx: Context) -> bool:
    """Return whether the slot may take a further page. If not, its source asks again later."""
    taken_bytes = sum(known.size_bytes for known in ctx.differences.values())
    return taken_bytes <= DIFFERENCE_BYTES_MAX or next(iter(ctx.differences)) == slot.number


def forget_stalled(ctx: Context) -> None:
    """Free the memory of differences whose source has stopped."""
    for number, known in list(ctx.differences.items()):
        if ctx.now_ms - known.taken_ms > FORGET_MS:
            del ctx.differences[number]
