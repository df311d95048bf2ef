"""Reads a short sorted page through the store's ordered index, instead of a seek in every slot.

The index has only keys. Their records are read with gets, so expiry and checksums are checked as in
a merge, and within the same limits on bytes and on waits for the disk.

For a scan with a separator, it takes one seek and one get for each group, whatever its size.
"""

from bisect import bisect_left
from collections.abc import Callable
from itertools import accumulate
from operator import add
from typing import Any, NamedTuple

from kvstore.cluster.operations import Scan
from kvstore.cluster.replication.scan import PAGE_KEYS_MAX
from kvstore.cluster.replication.store import (
    PREFIX_BYTES,
    STEP_WAIT_US,
    Index,
    KeyQuery,
    Prefix,
    Store,
)

KEYS_PER_SLOT_MAX = 2
"""A page with more keys is not short: a seek in each slot is cheaper than a get of each record."""

SLOTS_MIN = 16
"""A merge of fewer slots gains too little to be a reason for building the index."""

FIRST_GETS = 4
GETS_MAX = 32
"""The records of the first read and of any read after a wait for the disk, and of other reads."""

LEVEL_KEYS_MAX = 128
"""Maximum number of keys in a page of a scan with a separator. Their seeks take about 10 ms."""

GROUP_KEYS = 4
"""Number of keys that such a page reads after each seek, so that small groups share one."""


class Rows(NamedTuple):
    """The first rows of a range in some slots."""

    keys: list[bytes]
    records: list[bytes]
    more: bool
    """Whether the range may have more."""
    read_bytes: int
    origins: list[tuple[Prefix, list[bytes]]]
    """Slots, each with keys that were read there. These include all of `keys`."""


def read_indexed(
    prefixes: frozenset[Prefix], op: Scan, store: Store, *, is_shared: bool = False
) -> Rows | None:
    """Return the rows of a page; None if it is not short, or the index cannot tell its keys.

    With ``is_shared``, any thread may call this, and buffered writes are ignored.

    Raises:
        Damage: a record cannot be read.
    """
    index = store.written_index if is_shared else store.index()
    keys_max = min(op.keys_max, LEVEL_KEYS_MAX if op.separator else PAGE_KEYS_MAX)
    find = _keys_of_level if op.separator else _keys_of_short_page
    found = find(index, prefixes, op, keys_max, is_shared=is_shared)
    if found is None:
        return None
    read = store.read_written if is_shared else store.read_many
    records = _read_records(found, read, op.page_bytes, store.waited_us)
    if None in records:  # the row of a dropped generation whose number was used again
        return None
    read_bytes = sum(map(len, found[: len(records)])) + sum(map(len, records))
    keys = [key[PREFIX_BYTES:] for key in found[: len(records)]]
    origins = [(row[:PREFIX_BYTES], [key]) for row, key in zip(found, keys, strict=False)]
    is_full = cut_to_size(keys, records, op.page_bytes) or len(keys) == keys_max
    return Rows(keys, records, is_full or len(keys) < len(found), read_bytes, origins)


def cut_to_size(keys: list[bytes], records: list[bytes], page_bytes: int) -> bool:
    """Drop the rows after the one that brings a page to its size; return whether there is one."""
    sizes = [*accumulate(map(add, map(len, keys), map(len, records)))]
    last = bisect_left(sizes, page_bytes)
    del keys[last + 1 :], records[last + 1 :]
    return last < len(sizes)


def _keys_of_short_page(
    index: Index, prefixes: frozenset[Prefix], op: Scan, keys_max: int, *, is_shared: bool
) -> list[bytes] | None:
    """Return the record keys of a page; None if it is not short, or the index cannot tell them."""
    short_max = KEYS_PER_SLOT_MAX * len(prefixes)
    if op.after and keys_max > short_max:  # it follows a full page, so it is hardly ever short
        return None
    query = KeyQuery(prefixes, *op.limits(), min(keys_max, short_max + 1), op.reverse)
    keys = index.first_keys(query, is_shared=is_shared)
    return None if keys is None or len(keys) > short_max else keys


def _keys_of_level(
    index: Index, prefixes: frozenset[Prefix], op: Scan, keys_max: int, *, is_shared: bool
) -> list[bytes] | None:
    """Return the record keys of a page that has only the first key of each group.

    Returns:
        None if the index cannot tell them, or if a long page has little to skip.
    """
    low, high = op.limits()
    firsts: list[bytes] = []
    names: set[bytes] = set()
    read_count = 0
    while len(firsts) < keys_max and low < high:
        query = KeyQuery(prefixes, low, high, GROUP_KEYS, reverse=False)
        found = index.first_keys(query, is_shared=is_shared)
        if found is None:
            return None
        keys = [key[PREFIX_BYTES:] for key in found]
        firsts += [found[at] for at in op.new_entries(keys, names)]
        read_count += len(keys)
        low = op.next_after(keys[-1]) if len(keys) == GROUP_KEYS else high
    has_little_to_skip = op.keys_max > keys_max and low < high and read_count < 2 * len(firsts)
    return None if has_little_to_skip else firsts[:keys_max]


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
    most_keys = op.keys_max if merged.more else len(merged.keys)
    return slot_count >= SLOTS_MIN and most_keys <= KEYS_PER_SLOT_MAX * slot_count
