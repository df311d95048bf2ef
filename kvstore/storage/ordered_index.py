"""The ordered index: all user keys of a node in key order, so that a short page needs one seek.

Each record has a row without a value, whose key is the user key followed by the prefix of its slot
(`keyspace` shows the layout). The invariant is that **each record has its row** while the index is
ready. A missing row would be a silently missing key. A row without a record only costs time,
because a page that meets one reads the slots instead.

::

    ABSENT ── start ──> BUILDING ── build ──> READY
      ^                     │                   │
      └─── clear ─── DISCARDED <── discard ─────┘

These are all the ways in which `Table.RECORDS` changes:

- Puts and deletes, also by expiry, transactions, copies and repairs. `Engine.write` adds their rows
  to the same batch, so a crash keeps both or neither. That begins before `build` reads the first
  record, and `build` writes its rows before any other write can follow its read.
- A range delete drops a generation of a slot. Its rows stay until `sweep` has removed them.
- Releases up to 0.11 wrote records without rows. So each batch also stores the number of writes
  that the engine will then have made. If the engine opens with another number, the index is
  discarded. That also covers our own writes between `discard` and `clear`.
- A rebuilt store (rule 21) is a new store, and has no index.

The index is derived data. It is discarded in any doubt, and is never sent to another node or to a
backup. `kvstore.node.indexer` decides when it is started, and takes its steps.
"""

from collections.abc import Callable, Collection, Iterable
from contextlib import closing
from enum import Enum, auto
from itertools import islice
from operator import itemgetter
from typing import Final

from kvstore.cluster.replication.store import KeyQuery, Prefix
from kvstore.storage.engine import Batch, Engine, EngineCorruption, EngineError, Table
from kvstore.storage.keyspace import (
    ABOVE_ALL,
    INDEX_DROPPED,
    INDEX_END,
    INDEX_PROGRESS,
    INDEX_ROWS,
    INDEX_WRITES,
    PREFIX_BYTES,
    prefix_end,
)

ROWS_PER_SLOT_MAX: Final = 24
"""A page gives up after reading this many rows for each of its slots, because a seek in each slot
would have cost no more. Most rows belong to other slots, and one tag there may have millions."""

GAPS_MAX: Final = 4
"""It also gives up after this many long runs of deleted rows. Each costs as much as 500 rows."""

_TABLE: Final = Table.ORDERED_INDEX
_ROWS_END: Final = prefix_end(INDEX_ROWS)
_ROW: Final = INDEX_ROWS + b"%b\0\0%b"
_USER_KEY: Final = slice(len(INDEX_ROWS), -PREFIX_BYTES - 2)
_PREFIX: Final = slice(-PREFIX_BYTES, None)


class IndexState(Enum):
    """The state of an `OrderedIndex`."""

    ABSENT = auto()
    """The store has no rows."""
    BUILDING = auto()
    """Writes change the rows, but some older records have none yet."""
    READY = auto()
    DISCARDED = auto()
    """The rows are neither read nor changed, and wait for `OrderedIndex.clear`."""


class OrderedIndex:
    """The ordered index of one engine; implements `replication.store.Index`.

    The state changes only after the write that justifies it has succeeded. All methods that take a
    step may raise `EngineError`.

    Args:
        engine: The engine, whose `write` calls `before_write` while the index `is_maintained`.
        get: Reads a row of `Table.ORDERED_INDEX` while the engine is being opened.
        writes_after: Returns the engine's number of writes after a batch with this many entries.
    """

    def __init__(
        self,
        engine: Engine,
        get: Callable[[bytes], bytes | None],
        writes_after: Callable[[int], int],
    ) -> None:
        self._engine = engine
        self._writes_after = writes_after
        self.state = IndexState.ABSENT
        self.is_maintained = False
        """Whether writes change the rows: the index is building or ready."""
        self.short_pages = 0
        """See `Index.short_pages`."""
        self.fault = ""
        """The last sign of damage for which the index was discarded; empty if there was none."""
        self.built_up_to = b""
        """All records below this key have their rows."""
        self._changes_of_state = 0
        self._dropped: set[Prefix] = set()
        """The dropped generations that the next sweep looks for."""
        self._sweeping: set[Prefix] = set()
        self._swept_up_to = INDEX_ROWS
        try:
            self._load(get)
        except EngineError as error:
            self._enter(IndexState.DISCARDED)
            self.fault = f"has a bad block ({error})"

    def _load(self, get: Callable[[bytes], bytes | None]) -> None:
        writes = get(INDEX_WRITES)
        if writes is None:
            return
        if writes != self._writes_after(0).to_bytes(8):
            self._enter(IndexState.DISCARDED)
            return
        self.built_up_to = get(INDEX_PROGRESS) or b""
        dropped = get(INDEX_DROPPED) or b""
        starts = range(0, len(dropped), PREFIX_BYTES)
        self._dropped = {dropped[at : at + PREFIX_BYTES] for at in starts}
        self._enter(IndexState.READY if self.built_up_to == ABOVE_ALL else IndexState.BUILDING)

    def _enter(self, state: IndexState) -> None:
        self.state = state
        self.is_maintained = state in (IndexState.BUILDING, IndexState.READY)
        self._changes_of_state += 1

    def before_write(
        self, batch: Batch, changes: list[tuple[bytes, bytes | None]], dropped: list[Prefix]
    ) -> None:
        """Complete a batch, to which nothing may be added afterwards.

        Args:
            batch: A batch that adds to the engine's number of writes.
            changes: Its puts and deletes of `Table.RECORDS`, in their order.
            dropped: The generations that it deletes from that table.
        """
        if changes:
            batch.change(_TABLE, _rows_of(changes))
        if dropped:
            self._dropped.update(dropped)
            batch.put(_TABLE, INDEX_DROPPED, b"".join(sorted(self._dropped | self._sweeping)))
        batch.put(_TABLE, INDEX_WRITES, self._writes_after(len(batch) + 1).to_bytes(8))

    def first_keys(self, query: KeyQuery, *, is_shared: bool = False) -> list[bytes] | None:
        """Return the record keys of a query; see `Index.first_keys`."""
        changes_of_state = self._changes_of_state
        if self.state is not IndexState.READY:
            return None
        try:
            rows = self._first_rows(query, is_shared=is_shared)
        except EngineError as error:
            if isinstance(error, EngineCorruption):
                self.discard(f"has a bad block ({error})")
            return None
        if rows is None or changes_of_state != self._changes_of_state:  # `clear` on another thread
            return None
        return _record_keys(rows)

    def _first_rows(self, query: KeyQuery, *, is_shared: bool) -> list[bytes] | None:
        prefixes = query.prefixes
        begin = INDEX_ROWS + _escaped(query.low)
        end = INDEX_ROWS + _escaped(query.high)
        gaps_max = 0 if is_shared else GAPS_MAX
        rows = self._engine.keys(_TABLE, begin, end, reverse=query.reverse, gaps_max=gaps_max)
        found = []
        with closing(rows):
            for row in islice(rows, ROWS_PER_SLOT_MAX * len(prefixes)):
                if row[_PREFIX] in prefixes:
                    found.append(row)
                    if len(found) == query.count:
                        return found
            return found if next(rows, None) is None else None

    def check(self, prefix: Prefix, keys: Iterable[bytes]) -> None:
        """Discard the index unless these keys have their rows; see `Index.check`."""
        if self.state is not IndexState.READY:
            return
        try:
            rows = self._engine.get_many(_TABLE, [_ROW % (_escaped(key), prefix) for key in keys])
        except EngineError as error:
            if isinstance(error, EngineCorruption):
                self.discard(f"has a bad block ({error})")
            return
        if None in rows:
            self.discard("lacks a key, which sorted pages may have left out")

    def discard(self, fault: str = "") -> None:
        """Stop using the index. ``fault`` continues the sentence "The ordered index ..."."""
        if self.is_maintained:
            self._enter(IndexState.DISCARDED)
            self.fault = fault or self.fault

    def clear(self) -> None:
        """Delete a discarded index, and start to free its space."""
        assert self.state is IndexState.DISCARDED
        batch = self._engine.batch()
        batch.delete_range(_TABLE, ABOVE_ALL, INDEX_END)
        self._engine.write(batch)
        self.built_up_to = b""
        self._dropped = set()
        self._sweeping = set()
        self._enter(IndexState.ABSENT)
        self._engine.flush()

    def start(self) -> None:
        """Let writes add their rows from now on."""
        assert self.state is IndexState.ABSENT
        self._enter(IndexState.BUILDING)

    def build(self, rows_max: int, bytes_max: int) -> None:
        """Add the rows of the next records, up to these limits on the records that are read.

        An unreadable record raises, and is never skipped: it might be readable later.
        """
        assert self.state is IndexState.BUILDING
        engine = self._engine
        begin = self.built_up_to
        records = engine.scan(Table.RECORDS, begin, ABOVE_ALL, limit=rows_max, size=bytes_max)
        up_to = records[-1][0] + b"\0" if records else ABOVE_ALL
        batch = engine.batch()
        batch.change(_TABLE, _rows_of(records))
        batch.put(_TABLE, INDEX_PROGRESS, up_to)
        engine.write(batch)
        self.built_up_to = up_to
        if not records:
            self._enter(IndexState.READY)

    @property
    def needs_sweep(self) -> bool:
        """Whether the index is ready, and may have rows of dropped generations."""
        return self.state is IndexState.READY and bool(self._dropped or self._sweeping)

    def sweep(self, rows_max: int) -> None:
        """Read the next rows, and delete those of dropped generations."""
        engine = self._engine
        if not self._sweeping:
            self._sweeping = self._dropped
            self._dropped = set()
            self._swept_up_to = INDEX_ROWS
        try:
            rows = engine.scan(_TABLE, self._swept_up_to, _ROWS_END, limit=rows_max)
        except EngineCorruption as error:
            self.discard(f"has a bad block ({error})")
            return
        is_last = len(rows) < rows_max
        batch = engine.batch()
        if doubtful := [row for row, _ in rows if row[_PREFIX] in self._sweeping]:
            # The number of a dropped generation may have been used again.
            records = engine.get_many(Table.RECORDS, _record_keys(doubtful))
            pairs = zip(doubtful, records, strict=True)
            batch.change(_TABLE, [(row, None) for row, record in pairs if record is None])
        if is_last:
            batch.put(_TABLE, INDEX_DROPPED, b"".join(sorted(self._dropped)))
        if len(batch):
            engine.write(batch)
        if is_last:
            self._sweeping = set()
        else:
            self._swept_up_to = rows[-1][0] + b"\0"


def _escaped(key: bytes) -> bytes:
    """Return a form of a key that sorts like the key, even with two zeros and a prefix after it."""
    return key.replace(b"\0", b"\0\xff")


def _rows_of(
    changes: Collection[tuple[bytes, bytes | None]],
) -> list[tuple[bytes, bytes | None]]:
    rows = [
        (
            _ROW % (key[PREFIX_BYTES:].replace(b"\0", b"\0\xff"), key[:PREFIX_BYTES]),  # `_escaped`
            None if record is None else b"",
        )
        for key, record in changes
    ]
    rows.sort(key=itemgetter(0))  # inserts in order are faster; the changes of one key keep theirs
    return rows


def _record_keys(rows: list[bytes]) -> list[bytes]:
    return [row[_PREFIX] + row[_USER_KEY].replace(b"\0\xff", b"\0") for row in rows]
