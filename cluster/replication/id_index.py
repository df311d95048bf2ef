"""Finds an operation id in a long key log without reading the log (rule 5).

Few writes need that: those without ``seen``, and retries after many other writes. So the index is
neither stored nor updated by writes. A primary builds it from its log when a write first needs it,
a bounded part in each tick, and that write waits meanwhile (`scheduling.key_logs`). A primary's log
only grows at its end and shrinks at its beginning, so the index is right for the whole ballot.

The index has 12 bytes for each entry: a hash of the id, and the sequence. A hit is checked against
the entry itself.
"""

from bisect import bisect_left
from collections import defaultdict
from struct import Struct

from kvstore.cluster.replication.key_log import LogEntry, OperationId, decode_entry, log_page
from kvstore.cluster.replication.slot import Primary, Slot
from kvstore.cluster.replication.store import Store

TICK_ENTRIES_MAX = 8_192
"""Maximum number of entries added to all indexes in one tick. It is checked between pages."""

ENTRY_BYTES = 1_024
"""Each block of this size that is read from the log counts as one more entry against
`TICK_ENTRIES_MAX`, because the entry of a batch contains all its keys."""

BUCKETS = 61
"""Number of hash buckets of an index. A lookup searches one bucket: 100 KB for the longest log."""

_HASH_BYTES = 4
_HASH_MASK = (1 << 8 * _HASH_BYTES) - 1
_ROW = Struct(">IQ")


class IdIndex:
    """An index that finds a write's sequence number in a slot's log by its operation id.

    It covers the log entries with ``above < sequence <= last``.
    """

    __slots__ = ("_buckets", "_trimmed_to", "above", "asked_ms", "is_regular", "last")

    def __init__(self, above: int) -> None:
        self.above = above
        self.last = above
        self._trimmed_to = above
        self.asked_ms = 0
        self.is_regular = False
        """Whether writes without ``seen`` use the index. Unlike retries, they tend to recur."""
        self._buckets: defaultdict[int, bytearray] = defaultdict(bytearray)

    def add(self, entries: list[tuple[int, bytes]]) -> None:
        """Add log entries to the index, so that they can be found by their operation ids.

        ``entries`` are (sequence number, encoded entry) pairs that follow the last indexed entry.
        """
        buckets = self._buckets
        pack = _ROW.pack
        for sequence, raw in entries:
            entry = decode_entry(raw)
            code = hash((entry.client, entry.number))
            buckets[code % BUCKETS] += pack(code & _HASH_MASK, sequence)
        self.last = entries[-1][0]

    def trim(self, begin: int) -> None:
        """Remove the log entries with sequence numbers below ``begin`` from the index."""
        if begin <= self._trimmed_to:
            return
        self._trimmed_to = begin
        for bucket in self._buckets.values():
            del bucket[: _ROW.size * _rows_below(bucket, begin)]

    def find(self, slot: Slot, wanted: OperationId, store: Store) -> tuple[int, LogEntry] | None:
        """Look up the operation id ``wanted`` in the slot's log of recent writes.

        Return the operation's sequence number and log entry, or None if the indexed part of the log
        does not contain it.
        """
        code = hash(wanted)
        bucket = self._buckets[code % BUCKETS]
        pattern = (code & _HASH_MASK).to_bytes(_HASH_BYTES)
        at = -1
        while (at := bucket.find(pattern, at + 1)) >= 0:
            if at % _ROW.size:  # these bytes are not the hash at the start of a row
                continue
            _, sequence = _ROW.unpack_from(bucket, at)
            if sequence < slot.log_begin:
                continue
            entry = decode_entry(store.log_entries(slot.prefix, sequence - 1, 1)[0][1])
            if (entry.client, entry.number) == wanted:
                return sequence, entry
        return None


def _rows_below(bucket: bytearray, sequence: int) -> int:
    places = range(0, len(bucket), _ROW.size)
    return bisect_left(places, sequence, key=lambda at: _ROW.unpack_from(bucket, at)[1])


class IdIndexes:
    """Builds the indexes that detect retried writes, for the slots that this node leads.

    Each index (`IdIndex`) finds a write in one slot's log by the write's operation id.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self.numbers: dict[int, None] = {}
        """The slots whose primary may have an index."""
        self.added = 0
        """Entries that this tick has added."""

    def ask(
        self, slot: Slot, primary: Primary, above: int, now_ms: int, *, is_regular: bool
    ) -> IdIndex:
        """Return the slot's index from operation id to log entry, which detects retried writes.

        If the primary has no index that reaches back far enough, this creates an empty one, which
        `extend` must fill.

        Args:
            slot: The slot.
            primary: This node's state as the slot's primary, which holds the index.
            above: The index must cover the log entries after this sequence number.
            now_ms: The current time. An index that is not used for a while is discarded.
            is_regular: Whether more lookups are likely, so that the index should be kept up to
                date in the background.
        """
        index = primary.id_index
        if index is None or above < index.above:
            # Twice as far back as needed, so that ever older retries cause few rebuilds.
            index = IdIndex(max(2 * above - slot.sequence, slot.log_begin - 1))
            primary.id_index = index
            self.numbers[slot.number] = None
        index.asked_ms = now_ms
        index.is_regular |= is_regular
        return index

    def extend(self, slot: Slot, index: IdIndex) -> bool:
        """Add the slot's newer log entries to ``index``; return whether it now has all of them.

        The work is limited to about `TICK_ENTRIES_MAX` entries per tick, for all slots together.

        Raises:
            Damage: the log cannot be read.
        """
        index.trim(slot.log_begin)
        while index.last < slot.sequence and self.added < TICK_ENTRIES_MAX:
            entries = log_page(slot, index.last, self._store)
            assert entries, "the log lacks entries below the sequence of its slot"
            index.add(entries)
            self.added += len(entries) + sum([len(raw) for _, raw in entries]) // ENTRY_BYTES
        return index.last == slot.sequence
