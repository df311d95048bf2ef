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
"""Maximum size of a difference, which is held in memory and written in one batch. A larger
difference is replaced by a full copy. Once all differences of a node together exceed this size,
only the oldest continues."""

ROW_BYTES = 128
"""Memory overhead of each key-log entry or record in a difference."""

DISK_FACTOR = 2
"""Disk space needed per byte of a batch, which is stored twice for a while: in the write-ahead log
and in a table."""

FORGET_MS = 10_000
"""An incomplete difference is discarded if no page arrives for this time."""


class Difference:
    """The pages of an incremental state transfer that have arrived so far.

    See rule 11 of `protocol.md`.
    """

    __slots__ = (
        "content_bytes",
        "entries",
        "origin",
        "read_at",
        "received_ms",
        "records",
        "source",
    )

    def __init__(self, source: NodeId, origin: tuple[object, ...]) -> None:
        self.source = source
        self.origin = origin
        """Ballot, the receiver's position and the common entry: equal in all pages."""
        self.entries: list[tuple[int, bytes]] = []
        self.records: dict[bytes, bytes | None] = {}
        self.read_at = 0
        """The source's sequence when it read the newest page."""
        self.content_bytes = 0
        self.received_ms = 0

    @property
    def size_bytes(self) -> int:
        """The estimated memory use of the records and log entries received so far."""
        return self.content_bytes + ROW_BYTES * (len(self.entries) + len(self.records))

    @property
    def disk_bytes(self) -> int:
        """The disk space needed to store the records and log entries received so far."""
        return DISK_FACTOR * self.content_bytes

    def is_continued_by(self, page: Content) -> bool:
        """Return whether ``page`` is the next page of this transfer.

        It must start where the previous page ended, and must not come from an older state of the
        slot.
        """
        end = self.entries[-1][0] if self.entries else None
        return page.after == end and page.position.sequence >= self.read_at

    def add(self, page: Content, now_ms: int) -> None:
        records = self.records
        replaced = [(key, records[key]) for key, _ in page.changes if key in records]
        self.content_bytes += stored_bytes(page.changes, page.entries) - stored_bytes(replaced, [])
        self.entries += page.entries
        records.update(page.changes)
        self.read_at = page.position.sequence
        self.received_ms = now_ms


def stored_bytes(
    changes: list[tuple[bytes, bytes | None]], entries: list[tuple[int, bytes]]
) -> int:
    """Return the total size in bytes of changed keys, their records, and log ``entries``."""
    records = sum([len(key) + len(record or b"") for key, record in changes])
    return records + sum([len(raw) for _, raw in entries])


def is_too_long(entries: int) -> bool:
    """Return whether a replica that lacks this many log entries needs a full copy to catch up.

    An incremental transfer is held in memory, so its size is limited.
    """
    return entries * ROW_BYTES > DIFFERENCE_BYTES_MAX


def gather(slot: Slot, sender: NodeId, message: Install | Pulled, ctx: Context) -> Content | None:
    """Collect one page of the changes that a lagging replica needs to catch up.

    The caller must have checked that the transfer starts from this replica's current position.

    See rule 11 of `protocol.md`.

    Returns:
        All pages merged into one if the transfer is now complete, otherwise None.
    """
    page = message.content
    differences = ctx.differences
    if page.after is None and page.is_last:
        differences.pop(slot.number, None)
        size = stored_bytes(page.changes, [])
        # A single page is checked without `DISK_FACTOR`, so its second copy may use the rest of the
        # reserve: deletes may be waiting for the page.
        if size and not _make_room(slot, size, size, ctx):
            return None
        ctx.disks.use(DISK_FACTOR * size)
        return page
    origin = message.ballot, message.base, page.common
    known = differences.get(slot.number)
    if known is None or known.origin != origin:
        has_to_wait = ctx.disks.must_keep_waiting(slot.number, ctx.now_ms)
        if page.after is not None or has_to_wait or not _has_memory(slot, ctx):
            return None
        known = Difference(sender, origin)
        differences[slot.number] = known
    if known.is_continued_by(page):
        known.add(page, ctx.now_ms)
    elif page.after is None:  # the source has heard nothing for a while
        known.received_ms = ctx.now_ms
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
    """Try to find disk space for the changes that a lagging slot is receiving; return success.

    When the transfers of several slots compete for space, the oldest has priority. So this call may
    discard the incomplete transfers of other slots.

    Args:
        slot: The slot that is catching up.
        size: The bytes that must fit now: those of the changes received so far.
        whole_bytes: The estimated bytes of the complete transfer. If the disk has no room for
            ``size``, the slot is recorded as waiting for this much space.
        ctx: The node's shared state, with all incomplete transfers.
    """
    disks = ctx.disks
    differences = ctx.differences
    if not disks.has_room(size):
        # The transfer will have to start over, so it needs space for all of its changes.
        disks.wait(slot.number, whole_bytes, ctx.now_ms, ctx.now_ms)
        return False
    others = [number for number in differences if number != slot.number]
    if disks.has_room(size + sum(differences[number].disk_bytes for number in others)):
        return True
    is_oldest = next(iter(differences)) == slot.number
    if is_oldest:
        for number in others:
            del differences[number]
    return is_oldest


def _has_memory(slot: Slot, ctx: Context) -> bool:
    """Return whether a lagging slot may buffer another page of the changes that it is missing.

    All slots share one memory limit, which only the oldest transfer may exceed. After a refusal,
    the sending node retries later.
    """
    used_bytes = sum(known.size_bytes for known in ctx.differences.values())
    return used_bytes <= DIFFERENCE_BYTES_MAX or next(iter(ctx.differences)) == slot.number


def forget_stalled(ctx: Context) -> None:
    """Discard the incomplete incremental state transfers whose source has stopped sending."""
    for number, known in list(ctx.differences.items()):
        if ctx.now_ms - known.received_ms > FORGET_MS:
            del ctx.differences[number]
