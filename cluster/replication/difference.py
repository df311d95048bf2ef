"""Gathers a difference that comes in several pages, so that it is stored in one step (rule 11).

A page has the next entries of the source's key log, and the records that their keys had when the
page was read. The source keeps no state and goes on writing. If a key changes after its page was
read, that operation is in a later page, and so is the newer record. So once a page reaches the
sequence at which it was read, all pages together are the difference at that sequence, provided
that none of them was read later.

The pages stay in memory, so a crash or a lost page changes nothing on the disk. After a lost page
the receiver says how far it has come (`resume`).
"""

from itertools import islice
from typing import TYPE_CHECKING

import msgspec

from kvstore.cluster.replication.messages import More

if TYPE_CHECKING:
    from collections.abc import Sequence

    from kvstore.cluster.ballot import Ballot, NodeId, Position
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

SILENCE_MS = 10_000
"""An unfinished copy or difference gives way to others if its source is silent for this time."""

FORGET_MS = 600_000
"""An unfinished difference, or copy of a new member, is discarded if its source is silent for this
time. That is how far a key log reaches by default."""


class Difference:
    """The pages of an incremental state transfer that have arrived so far.

    See rule 11 of `protocol.md`.
    """

    __slots__ = (
        "content_bytes",
        "entries",
        "heard_ms",
        "origin",
        "read_at",
        "received_ms",
        "records",
        "refused_bytes",
        "source",
    )

    def __init__(self, source: NodeId, origin: tuple[Ballot, Position, int], now_ms: int) -> None:
        self.source = source
        self.origin = origin
        """Ballot, the receiver's position and the common entry: equal in all pages."""
        self.entries: list[tuple[int, bytes]] = []
        self.records: dict[bytes, bytes | None] = {}
        self.read_at = 0
        """The source's sequence when it read the newest page."""
        self.content_bytes = 0
        self.received_ms = 0
        self.refused_bytes = 0
        """The size of the first page, if it was refused for lack of memory."""
        self.heard_ms = now_ms
        """When the source last showed that it is still sending."""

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
        if page.after is not None or has_to_wait:
            return None
        known = Difference(sender, origin, ctx.now_ms)
        differences[slot.number] = known
        if not _has_memory(slot, ctx):  # it keeps its place in the order
            known.refused_bytes = stored_bytes(page.changes, page.entries)
            return None
    known.heard_ms = ctx.now_ms
    if not known.entries and not (_has_memory(slot, ctx) or _is_next_to_start(slot, ctx)):
        return None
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


def resume(slot: Slot, ballot: Ballot, echo: int, ctx: Context) -> bool:
    """Request the next page of an unfinished difference again, unless it must wait for memory.

    Returns False if the caller must report its position instead, which requests a first page.
    """
    known = ctx.differences.get(slot.number)
    if known is None or known.origin[0] != ballot or _is_obsolete(slot, known):
        return False
    known.heard_ms = ctx.now_ms
    if not _has_memory(slot, ctx):
        return True
    if not known.entries:
        return not _is_next_to_start(slot, ctx)
    if not echo:  # the source could not tell whether the request is a duplicate
        return False
    more = More(slot.number, *known.origin, known.entries[-1][0], known.read_at, echo)
    ctx.out.send[known.source].append(more)
    return True


def _is_next_to_start(slot: Slot, ctx: Context) -> bool:
    """Return whether a refused first page fits, if each older difference gets a page as large."""
    count = DIFFERENCE_BYTES_MAX // ctx.differences[slot.number].refused_bytes
    return slot.number in islice(ctx.differences, max(count, 1))


def _is_obsolete(slot: Slot, known: Difference) -> bool:
    """Return whether a replica has changed so that it can no longer store a difference."""
    ballot, base, _ = known.origin
    return slot.promised > ballot or not slot.is_at(base)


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

    All slots share one memory limit, which only the oldest transfer may exceed.
    """
    used_bytes = sum(known.size_bytes for known in ctx.differences.values())
    return used_bytes <= DIFFERENCE_BYTES_MAX or next(iter(ctx.differences)) == slot.number


def forget_stalled(slots: Sequence[Slot | None], ctx: Context) -> None:
    """Discard the unfinished differences that are obsolete, or whose source has stopped sending.

    A page may take any time on a slow link. So `SILENCE_MS` applies only to a difference that might
    hold up others, and whose source is unreachable or sends nothing to a full disk.
    """
    has_rivals = any(known.source in ctx.reachable for known in ctx.differences.values())
    is_full = ctx.me in ctx.disks.full
    for number, known in list(ctx.differences.items()):
        slot = slots[number]
        assert slot is not None
        gives_way = is_full or (has_rivals and known.source not in ctx.reachable)
        limit_ms = SILENCE_MS if gives_way else FORGET_MS
        if _is_obsolete(slot, known) or ctx.now_ms - known.heard_ms > limit_ms:
            del ctx.differences[number]
