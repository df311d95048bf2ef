"""Caches the keys that merges have found, so that later merges need no seek in every slot.

A seek visits each memtable, level-0 file and level, and most slots have no key of a short page.
With its keys known, a page takes one get for each row instead. Records are not cached, so expiry
and checksums are checked as before. Nothing is read ahead, so a first visit gains nothing.

A *group* is the set of slots of a merge. The only invariant is that each cached range of a group
has exactly the keys that its slots have in `Table.RECORDS`. Dropping a group only costs time.
These are all the ways in which that table changes:

- Puts and deletes, also by expiry, transactions, copies and repairs: `Engine.write` calls `update`.
  So does the memory engine for each row of a range delete or a simulated crash.
- In RocksDB, a range delete or a failed write: `Engine.write` calls `clear`.
- A slot gets a new generation: that has another prefix, which belongs to no group yet.
- Recovery and rebuilds: the store is closed meanwhile, and a new engine has an empty cache.

Flushes and compactions change no key. Only the writing thread uses the cache, and a merge does not
yield between reading its rows and `remember`.

A key belongs to one slot. The exception is `INCOMPLETE_KEY`, which is therefore never cached.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from itertools import islice
from typing import TYPE_CHECKING, Final

from sortedcontainers import SortedList

from kvstore.storage.keyspace import INCOMPLETE_KEY, PREFIX_BYTES

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from kvstore.cluster.replication.store import Prefix, SlotRow

CACHE_DIVISOR: Final = 12
"""The keys may take this fraction of ``cache_bytes``, in addition to the block cache."""

SIZE_BYTES_MAX: Final = 64 * 1_048_576
"""Limit for any ``cache_bytes``, because freeing all keys at once blocks the event loop."""

ENTRY_BYTES: Final = 128
"""The memory of a key, a bound or a prefix, in addition to its length."""

GROUP_BYTES: Final = 1_024
"""The memory of an empty group."""

ROWS_PER_SLOT_MAX: Final = 2
"""Longer pages bypass the cache: a seek in each slot is then cheaper than a get of each row."""

PARTIAL_MERGES_MAX: Final = 256
"""A group is replaced once this many merges in a row have read only some of its slots.

Locks and disk waits leave slots out for a moment, which must not drop the group. A change of
primaries leaves them out for good.
"""


class _Group:
    """The cached ranges of one set of slots."""

    def __init__(self, prefixes: set[Prefix]) -> None:
        self.prefixes = prefixes
        self.bounds: list[bytes] = []
        """The begin and the end of each range, in ascending order. So a key is inside a range if
        `bisect_right` returns an odd index for it."""
        self.keys = SortedList()
        self.prefix_of: dict[bytes, Prefix] = {}
        """The slot of each of `keys`. One `SortedDict` would make inserts slower."""
        self.partial_merges = 0


class KeyOrder:
    """A cache of the user keys in some ranges; implements `replication.store.Order`."""

    def __init__(self, cache_bytes: int) -> None:
        self.slots: dict[Prefix, tuple[Prefix, _Group]] = {}
        """Each slot's group, and the prefix object that its keys share. Groups do not overlap."""
        self._size_bytes_max = min(cache_bytes // CACHE_DIVISOR, SIZE_BYTES_MAX)
        self._added_bytes = 0
        """Deletes do not reduce this, because a dictionary does not shrink."""

    def first_keys(
        self, prefixes: set[Prefix], low: bytes, high: bytes, count: int, reverse: bool
    ) -> list[tuple[bytes, Prefix]] | None:
        """Return the first ``count`` keys of a range in these slots; None if they are unknown."""
        group = self._group_with(prefixes)
        if group is None:
            return None
        if len(prefixes) == len(group.prefixes):
            group.partial_merges = 0
        at = bisect_left(group.bounds, high) if reverse else bisect_right(group.bounds, low)
        if not at & 1:
            return None
        cached = max(low, group.bounds[at - 1]), min(high, group.bounds[at])
        keys = group.keys.irange(*cached, inclusive=(True, False), reverse=reverse)
        found = []
        for key in islice(keys, ROWS_PER_SLOT_MAX * len(group.prefixes)):
            if (prefix := group.prefix_of[key]) in prefixes:
                found.append((key, prefix))
                if len(found) == count:
                    return found
        is_complete = cached == (low, high) and next(keys, None) is None
        return found if is_complete else None

    def remember(self, prefixes: set[Prefix], low: bytes, high: bytes, rows: list[SlotRow]) -> None:
        """Record that these slots have exactly ``rows`` with ``low <= key < high`` now."""
        if not prefixes or low >= high or len(rows) > ROWS_PER_SLOT_MAX * len(prefixes):
            return
        group = self._group_with(prefixes) or self._new_group(prefixes)
        if len(prefixes) < len(group.prefixes):
            group.partial_merges += 1
            if group.partial_merges < PARTIAL_MERGES_MAX:
                return
            group = self._new_group(prefixes)
        first = bisect_left(group.bounds, low)
        last = bisect_right(group.bounds, high)
        bounds = [bound for bound, at in ((low, first), (high, last)) if not at & 1]
        group.bounds[first:last] = bounds  # joins adjacent and overlapping ranges
        self._added_bytes += _memory_of(bounds)
        new = {key: prefix for key, _, prefix in rows if key not in group.prefix_of}
        group.prefix_of.update(new)
        group.keys.update(new)
        self._after_adding(new)

    def update(self, rows: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Apply rows that were written to the table, in their order. None is a delete."""
        slots = self.slots
        new = []
        for row_key, record in rows:
            if (slot := slots.get(row_key[:PREFIX_BYTES])) is None:
                continue
            prefix, group = slot
            key = row_key[PREFIX_BYTES:]
            if key in group.prefix_of:
                if record is None:
                    del group.prefix_of[key]
                    group.keys.remove(key)
            elif record is not None and bisect_right(group.bounds, key) & 1:
                group.prefix_of[key] = prefix
                group.keys.add(key)
                new.append(key)
        if new:
            self._after_adding(new)

    def clear(self) -> None:
        """Drop all groups."""
        self.slots.clear()
        self._added_bytes = 0

    def _group_with(self, prefixes: set[Prefix]) -> _Group | None:
        """Return the group that has all these slots, and possibly others."""
        if (slot := self.slots.get(next(iter(prefixes), b""))) is None:
            return None
        _, group = slot
        return group if prefixes <= group.prefixes else None

    def _new_group(self, prefixes: set[Prefix]) -> _Group:
        """Add an empty group, and drop the groups that have any of its slots."""
        for overlapping in {self.slots[prefix][1] for prefix in prefixes if prefix in self.slots}:
            for prefix in overlapping.prefixes:
                del self.slots[prefix]
        group = _Group(prefixes)
        self.slots.update({prefix: (prefix, group) for prefix in prefixes})
        self._added_bytes += GROUP_BYTES + 2 * _memory_of(prefixes)  # in the group and in `slots`
        return group

    def _after_adding(self, keys: Collection[bytes]) -> None:
        """Count new keys, and clear the cache if it cannot hold them."""
        self._added_bytes += _memory_of(keys)
        if self._added_bytes > self._size_bytes_max or INCOMPLETE_KEY in keys:
            self.clear()


def _memory_of(entries: Collection[bytes]) -> int:
    return sum(map(len, entries)) + ENTRY_BYTES * len(entries)
