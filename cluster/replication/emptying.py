"""Deletes a member's outdated content, if a full copy does not fit beside it (rule 11).

Without this, a node on which one slot takes over half of the disk could never catch up. The member
is then *emptied*. To the protocol it is a damaged member (rule 18): it keeps its promise, config
and position, and neither acknowledges nor leads until the copy is complete.

No election needs the deleted content, or waits because of it. A quorum of the *other* members has a
higher position on disk, and every election includes one of them. The price is that
`kvstore accept-loss` finds no outdated copy to rescue if their disks are lost meanwhile.

Content with a bad block is never deleted. The compaction that frees its space would meet the block,
and the rebuild that follows (rule 21) would find no room. So all records are read first.
"""

from contextlib import suppress

from kvstore.cluster.ballot import Position
from kvstore.cluster.records import INCOMPLETE_KEY, RECORD_HEAD_BYTES
from kvstore.cluster.replication.context import Context
from kvstore.cluster.replication.difference import stored_bytes
from kvstore.cluster.replication.key_log import LogEntry, encode_entry
from kvstore.cluster.replication.messages import Chunk
from kvstore.cluster.replication.replica import step_down
from kvstore.cluster.replication.slot import Copy, Slot
from kvstore.cluster.replication.store import Damage, Store
from kvstore.cluster.replication.transfer import page

EMPTIED_RECORD = bytes(RECORD_HEAD_BYTES) + b"emptied"
"""The only record of an emptied replica, under `INCOMPLETE_KEY`. Its checksum is wrong."""


def may_empty(slot: Slot, chunk: Chunk, ctx: Context) -> bool:
    """Return whether this replica may delete its content for the copy that ``chunk`` is part of."""
    # A full disk has no room for any copy, however small. Its slots wait until there is room.
    if not slot.is_whole or ctx.me in ctx.disks.full or chunk.others_hold < 0:
        return False
    # R11: strictly higher, or two members at one position could each rely on the other.
    return Position(chunk.ballot, chunk.others_hold) > slot.position


def read_old_page(slot: Slot, copy: Copy, ctx: Context) -> None:
    """Read the next page of the present content, and add its size to ``copy.old_bytes``."""
    assert copy.old_to is not None
    try:
        rows, more = page(slot, copy.old_to, ctx)
    except Damage:  # R21: it must not be deleted, so it frees nothing
        copy.old_to = None
        copy.old_bytes = 0
        return
    copy.old_bytes += stored_bytes(rows, [])
    copy.old_to = rows[-1][0] if more else None


def empty(slot: Slot, ctx: Context) -> None:
    """Delete a replica's records and key log, and mark it as damaged, in one batch."""
    step_down(slot, ctx)
    ctx.differences.pop(slot.number, None)
    ctx.store.drop(slot.prefix)
    ctx.store.write(slot.prefix + INCOMPLETE_KEY, EMPTIED_RECORD)
    if slot.sequence:  # after a restart, the last entry of the key log gives the position
        entry = encode_entry(LogEntry(*slot.established, client=0, number=0, keys=[]))
        ctx.store.fill(slot.prefix, (), [(slot.sequence, entry)])
    slot.damaged = True
    slot.is_emptied = True
    slot.save(ctx)


def was_emptied(slot: Slot, store: Store) -> bool:
    """Return whether a replica that was just restored from the disk is emptied."""
    with suppress(Damage):
        return slot.damaged and store.read(slot.prefix + INCOMPLETE_KEY) == EMPTIED_RECORD
    return False
