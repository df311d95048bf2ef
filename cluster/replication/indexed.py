"""Reads a short sorted page through the store's ordered index, instead of a seek in every slot.

The index has only keys. Their records are read with gets, so expiry and checksums are checked as in
a merge, and within the same limits on bytes and on waits for the disk.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from kvstore.cluster.replication.scan import PAGE_KEYS_MAX
from kvstore.cluster.replication.store import PREFIX_BYTES, STEP_WAIT_US, KeyQuery

if TYPE_CHECKING:
    from collections.abc import Callable

    from kvstore.cluster.operations import Scan
    from kvstore.cluster.replication.store import Prefix, SlotRow, Store

KEYS_PER_SLOT_MAX = 2
"""A page with more keys is not short: a seek in each slot is cheaper than a get of each record."""

SLOTS_MIN = 16
"""A merge of fewer slots gains too little to be a reason for building the index."""

FIRST_GETS = 4
GETS_MAX = 32
"""The records of the first read and of any read after a wait for the disk, and of other reads."""


class Rows(NamedTuple):
    """The first rows of a range in some slots."""

    rows: list[SlotRow]
    more: bool
    """Whether the range may have more."""
    read_bytes: int


def read_indexed(
    prefixes: frozenset[Prefix], op: Scan, store: Store, *, is_shared: bool = False
) -> Rows | None:
    """Return the rows of a page; None if it is not short, or the index cannot tell its keys.

    With ``is_shared``, any thread may call this, and buffered writes are ignored.

    Raises:
        Damage: a record cannot be read.
    """
    keys_max = min(op.keys_max, PAGE_KEYS_MAX)
    short_max = KEYS_PER_SLOT_MAX * len(prefixes)
    query = KeyQuery(prefixes, *op.limits(), min(keys_max, short_max + 1), op.reverse)
    index = store.written_index if is_shared else store.index()
    keys = index.first_keys(query, is_shared=is_shared)
    if keys is None or len(keys) > short_max:
        return None
    read = store.read_written if is_shared else store.read_many
    records = _read_records(keys, read, op.page_bytes, store.waited_us)
    if None in records:  # the row of a dropped generation whose number was used again
        return None
    rows: list[SlotRow] = []
    room = op.page_bytes
    for key, record in zip(keys, records, strict=False):
        rows.append((key[PREFIX_BYTES:], record, key[:PREFIX_BYTES]))
        room -= len(key) - PREFIX_BYTES + len(record)
        if room <= 0:
            break
    more = room <= 0 or len(rows) < len(keys) or len(rows) == keys_max
    return Rows(rows, more, sum(map(len, keys[: len(records)])) + sum(map(len, records)))


def _read_records(
    keys: list[bytes], read: Callable[[list[bytes]], Any], room: int, waited_us: Callable[[], int]
) -> list[Any]:
    """Read the first records, until they take ``room`` bytes or have waited long for the disk."""
    records: list[Any] = []
    before_us = waited_us()
    count = FIRST_GETS
    while len(records) < len(keys):
        more = read(keys[len(records) : len(records) + count])
        records += more
        size = sum(map(len, filter(None, more))) + 1
        room -= size
        wait_us = waited_us() - before_us
        if room <= 0 or wait_us >= STEP_WAIT_US:
            break
        count = min(room * len(more) // size + 1, FIRST_GETS if wait_us else GETS_MAX)
    return records


def would_help(op: Scan, slot_count: int, merged: Rows) -> bool:
    """Return whether the index would have saved much of the work of this merge."""
    most_keys = op.keys_max if merged.more else len(merged.rows)
    return slot_count >= SLOTS_MIN and most_keys <= KEYS_PER_SLOT_MAX * slot_count
