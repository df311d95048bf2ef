"""The index of expiry times: which records of a slot expire next, without reading the slot.

A record with a time to live has two rows in `Table.EXPIRY` (`keyspace` shows them). One is sorted
by time. The other is found by the key and names that time, so that a later write can remove the
first without reading the old value. Both are written in the batch of the record, on every replica,
so they are right after a crash, and a new primary has them.

Every record with a time to live is indexed under its expiry time. The reverse does not hold: a put
without a time to live skips the index to save time, so the rows of the record that it replaces
stay. These stale rows are removed when the key is next deleted or given a time to live, or when a
primary finds them due. So a key has at most one pair of rows, and only its record says whether it
has expired.

A store of an older format has records that are not indexed. `ExpiryIndex.build` adds them in small
steps while the node serves, and stores with each step where the next one begins.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

from kvstore.cluster.records import EXPIRES, FLAGS_AT, RECORD_HEAD_BYTES, expires_at_ms
from kvstore.storage import keyspace
from kvstore.storage.engine import Batch, Engine, EngineCorruption, EngineError, Table
from kvstore.storage.keyspace import ABOVE_ALL, INDEXED_UP_TO, PREFIX_BYTES

BUILD_ROWS: Final = 2_048
BUILD_BYTES: Final = 2 * 1_048_576
"""Limits on the records and bytes that one `ExpiryIndex.build` step reads (a few ms)."""

_PAGE_ROWS_MAX: Final = 256

_BY_TIME: Final = b"t"
_BY_KEY: Final = b"k"
_TIME_BYTES: Final = 8
_EXPIRY: Final = Table.EXPIRY


class ExpiryIndex:
    """An index of a store's keys by expiry time, used to find the keys whose TTL has run out.

    Changes to the index are added to the write batch that is written next.

    Args:
        engine: The storage engine.
        batch: The first batch that will be written. If the store has no records, a marker is added
            to this batch to say that the index is complete.
    """

    def __init__(self, engine: Engine, batch: Batch) -> None:
        self._engine = engine
        self._has_rows = keyspace.may_have_rows(engine, _EXPIRY)
        self._unwritten: dict[bytes, bytes | None] = {}
        """Changes to the by-key rows that are in the current batch and not yet in the engine."""
        self._has_dropped = False
        """Whether the batch drops a generation: then rows that were read may be gone."""
        self.is_damaged = False
        """Whether a read has met a bad block. The scrub does not repair the index."""
        self._built_up_to = b""
        """All records below this key have been indexed."""
        with suppress(EngineError):  # indexing the records again does no harm
            self._built_up_to = engine.get(Table.META, INDEXED_UP_TO) or b""
        if not self._built_up_to and not keyspace.may_have_rows(engine, Table.RECORDS):
            self._record_progress(batch, ABOVE_ALL)

    @property
    def is_complete(self) -> bool:
        """Whether all records with a time to live are indexed."""
        return self._built_up_to == ABOVE_ALL

    def update(self, batch: Batch, records: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Update the index for written and deleted (None) records. Each key may occur only once."""
        changed = [
            (key, 0 if record is None else expires_at_ms(record))
            for key, record in records
            if record is None or (len(record) > RECORD_HEAD_BYTES and record[FLAGS_AT] & EXPIRES)
        ]
        if changed and (self._has_rows or any(at_ms for _, at_ms in changed)):
            self._set_expiries(batch, changed)

    def move(self, batch: Batch, record_key: bytes, from_ms: int, to_ms: int) -> None:
        """Move a key's index entry to another expiry time, or remove it if `to_ms` is 0."""
        self._set_expiries(batch, [(record_key, to_ms)])
        if from_ms != to_ms:  # also if the row by key was unreadable
            batch.delete(_EXPIRY, _time_row(record_key, from_ms.to_bytes(_TIME_BYTES, "big")))

    def _set_expiries(self, batch: Batch, changed: list[tuple[bytes, int]]) -> None:
        self._has_rows = True
        key_rows = [key[:PREFIX_BYTES] + _BY_KEY + key[PREFIX_BYTES:] for key, _ in changed]
        try:
            stored = self._engine.get_many(_EXPIRY, key_rows)
        except EngineError as error:  # the old rows stay until they are due
            self.is_damaged |= isinstance(error, EngineCorruption)
            stored = [None] * len(changed)
        unwritten = self._unwritten
        rows: list[tuple[bytes, bytes | None]] = []
        for (key, at_ms), key_row, written in zip(changed, key_rows, stored, strict=True):
            old = unwritten.get(key_row, written)
            new = at_ms.to_bytes(_TIME_BYTES, "big") if at_ms else None
            if new == old and not (new and self._has_dropped):
                continue
            if old is not None:
                rows.append((_time_row(key, old), None))
            if new is not None:
                rows.append((_time_row(key, new), b""))
            rows.append((key_row, new))
            unwritten[key_row] = new
        batch.change(_EXPIRY, rows)

    def drop(self, batch: Batch, prefix: bytes) -> None:
        """Remove the expiry index entries of all records under a slot's storage key prefix."""
        if self._has_rows:
            batch.delete_range(_EXPIRY, prefix, keyspace.prefix_end(prefix))
            self._has_dropped = True

    def end_batch(self) -> None:
        """Tell the index that the current write batch is complete.

        The caller must write that batch to the storage engine before using the index again.
        """
        # These changes were cached because the engine did not have them yet. Once the batch is
        # written, they can be read from the engine.
        self._unwritten.clear()
        self._has_dropped = False

    def listed(self, prefix: bytes) -> Iterator[tuple[int, bytes]]:
        """Yield (expiry time in ms, user key) for the expiring keys of one slot, earliest first.

        `prefix` is the storage key prefix of the slot's records (`keyspace.record_prefix`).

        Raises:
            EngineError: the index cannot be read.
        """
        begin = prefix + _BY_TIME
        end = keyspace.prefix_end(prefix + _BY_TIME)
        time_at = len(begin)
        limit = 2  # mostly one key is due, and the caller wants the next time
        key_at = time_at + _TIME_BYTES
        while self._has_rows:
            try:
                rows = self._engine.scan(_EXPIRY, begin, end, limit=limit)
            except EngineCorruption:
                self.is_damaged = True
                raise
            for row, _ in rows:
                yield int.from_bytes(row[time_at:key_at], "big"), row[key_at:]
            if len(rows) < limit:
                return
            begin = rows[-1][0] + b"\0"
            limit = min(8 * limit, _PAGE_ROWS_MAX)

    def build(self, batch: Batch) -> set[int]:
        """Add the next chunk of existing records to the expiry index; return their slot numbers.

        This is needed for a store that was written by a release without the index.

        Raises:
            EngineError: the records cannot be read now.
        """
        begin = self._built_up_to
        try:
            records, up_to = self._read(begin, ABOVE_ALL)
        except EngineCorruption:
            end = keyspace.prefix_end(begin[:2].ljust(2, b"\0"))
            try:
                records, up_to = self._read(begin, end)
            except EngineCorruption:  # the scrub replaces this slot by an indexed copy
                records = []
                up_to = end
        self.update(batch, records)
        self._record_progress(batch, up_to)
        return {int.from_bytes(key[:2], "big") for key, _ in records}

    def _read(self, begin: bytes, end: bytes) -> tuple[list[tuple[bytes, bytes]], bytes]:
        """Read the next chunk of records to index; return them and the key to continue from."""
        records = self._engine.scan(Table.RECORDS, begin, end, limit=BUILD_ROWS, size=BUILD_BYTES)
        if not records:
            return records, end
        last_key, _ = records[-1]
        return records, last_key + b"\0"

    def _record_progress(self, batch: Batch, up_to: bytes) -> None:
        self._built_up_to = up_to
        batch.put(Table.META, INDEXED_UP_TO, up_to)


def _time_row(record_key: bytes, time: bytes) -> bytes:
    return record_key[:PREFIX_BYTES] + _BY_TIME + time + record_key[PREFIX_BYTES:]
