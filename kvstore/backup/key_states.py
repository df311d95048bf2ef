"""The state of a range of keys at one point, which counts how the next point differs from it.

Counting the rows of deltas would be wrong: a row may repeat a value, a delta that replaces a whole
slot names no deleted key, and a new chain has its changes only in its base. So each key has a
*fingerprint* here: its expiry time, followed by a 64-bit hash of its record without the version.

As in an opened point, a key exists if it has a record that has not expired at the point's time. So
a key can also expire without any row, or return if a clock was set back.
"""

import heapq
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from kvstore.backup.formats.deltas import Delta
from kvstore.backup.formats.encoding import Row
from kvstore.backup.formats.values import as_in_store
from kvstore.cluster.records import FLAGS_AT, RECORD_HEAD_BYTES, expires_at_ms, is_manifest
from kvstore.errors import BadRequest

KEYS_MAX: Final = 2_000_000
"""Limit on the keys in the range. Each takes about 170 bytes, and more with an expiry time."""

_HASH_BITS: Final = 64
_HASH_MASK: Final = (1 << _HASH_BITS) - 1


class KeyRange(NamedTuple):
    """The keys from ``begin`` up to ``end``, which is empty for no upper bound."""

    begin: bytes
    end: bytes


_Expiring = tuple[int, int, bytes]
"""A fingerprint with its slot and key. These sort by expiry time."""


class KeyStates:
    """The keys of a range. Within `next_point`, other methods apply what that point changes."""

    def __init__(self, keys: KeyRange) -> None:
        self._range = keys
        self._slots: dict[int, dict[bytes, int]] = defaultdict(dict)
        self._size = 0
        self._expiring: list[_Expiring] = []
        """A heap with all keys that expire after the current time. It also has outdated items."""
        self._then_ms = 0
        self._now_ms = 0
        self._counts = Counter[str]()
        self.last_record = b""
        """The record that was applied last, which is of use if the range is a single key."""
        self.on_change: Callable[[bytes, str], None] | None = None
        """Called with the key and the kind of each change that is counted."""

    @contextmanager
    def next_point(self, taken_ms: int) -> Iterator[Counter[str]]:
        """Move to a point. After the block, the counter has the number of each kind of change."""
        self._then_ms = self._now_ms
        self._now_ms = taken_ms
        self._counts = Counter()
        crossing = self._crossing_expiry()
        yield self._counts
        for fingerprint, slot, key in crossing:
            if self._slots[slot].get(key) == fingerprint:  # otherwise its row has been counted
                self._count(key, "expired" if self._then_ms < self._now_ms else "created")

    def apply(self, delta: Delta) -> None:
        """Apply the rows of a delta that are in the range."""
        begin, end = self._range
        for slot in delta.whole_slots:
            self._delete(slot, self._slots[slot].keys() - delta.rows.get(slot, {}).keys())
        self._update(
            (slot, key, record)
            for slot, rows in delta.rows.items()
            for key, record in rows.items()
            if begin <= key and (not end or key < end)
        )

    def replace(self, slot: int, pieces: Iterable[list[Row]]) -> None:
        """Replace all keys of a slot with these rows, which must be in the range."""
        gone = set(self._slots[slot])
        for rows in pieces:
            gone.difference_update(key for key, _ in rows)
            self._update((slot, key, record) for key, record in rows)
        self._delete(slot, gone)

    def _delete(self, slot: int, keys: set[bytes]) -> None:
        self._update((slot, key, b"") for key in keys)

    def _update(self, rows: Iterable[tuple[int, bytes, bytes]]) -> None:
        for slot, key, record in rows:
            self.last_record = record
            known = self._slots[slot]
            old = known.get(key)
            new = _fingerprint(record) if record else None
            if old == new:
                continue
            if new is None:
                del known[key]
            else:
                known[key] = new
                if new >> _HASH_BITS > self._now_ms:
                    heapq.heappush(self._expiring, (new, slot, key))
            self._size += (old is None) - (new is None)
            self._compare(key, old, new)
        if self._size > KEYS_MAX:
            raise BadRequest(
                f"over {KEYS_MAX:,} keys have this prefix, which is too many to compare in memory: "
                "choose a longer prefix"
            )

    def _compare(self, key: bytes, old: int | None, new: int | None) -> None:
        existed = _exists(old, self._then_ms)
        if _exists(new, self._now_ms):
            self._count(key, "changed" if existed else "created")
        elif existed:
            self._count(key, "deleted" if _exists(old, self._now_ms) else "expired")

    def _count(self, key: bytes, kind: str) -> None:
        self._counts[kind] += 1
        if self.on_change is not None:
            self.on_change(key, kind)

    def _crossing_expiry(self) -> set[_Expiring]:
        """Return the keys that expire between the two points, unless they change."""
        if self._now_ms < self._then_ms:
            self._rebuild_heap(self._now_ms)
            return {item for item in self._expiring if not _exists(item[0], self._then_ms)}
        if len(self._expiring) > 2 * self._size:
            self._rebuild_heap(self._then_ms)
        due = set()
        while self._expiring and not _exists(self._expiring[0][0], self._now_ms):
            fingerprint, slot, key = item = heapq.heappop(self._expiring)
            if self._slots[slot].get(key) == fingerprint:
                due.add(item)
        return due

    def _rebuild_heap(self, after_ms: int) -> None:
        self._expiring = sorted(
            (fingerprint, slot, key)
            for slot, known in self._slots.items()
            for key, fingerprint in known.items()
            if fingerprint >> _HASH_BITS > after_ms
        )


def _exists(fingerprint: int | None, at_ms: int) -> bool:
    return fingerprint is not None and not 0 < fingerprint >> _HASH_BITS <= at_ms


def _fingerprint(record: bytes) -> int:
    is_large = is_manifest(record)
    if is_large:  # bases and deltas name appended content differently
        record = as_in_store(record)
    content = hash((is_large, record[FLAGS_AT], record[RECORD_HEAD_BYTES:]))
    return expires_at_ms(record) << _HASH_BITS | content & _HASH_MASK
