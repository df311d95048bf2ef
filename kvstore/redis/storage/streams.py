"""Storage of Redis streams: entries sorted by id.

A stream has three B+ trees: the entries; the metadata of the stream, its groups and their
consumers; and the pending entries, which are delivered but not yet acknowledged
(`consumer_groups`). Streams written by earlier releases have only the first tree.

An id is stored as 16 bytes that sort like the ``<ms>-<sequence>`` pair that clients see. Ids only
grow, even after the newest entry is deleted. So a stream stores its last id, and continues to exist
when it is empty.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

from kvstore.common.redis_keys import decode_fields, encode
from kvstore.redis.errors import RedisError
from kvstore.redis.storage import tree
from kvstore.redis.storage.containers import KINDS, Hash

FIRST_ID: Final = bytes(16)
LAST_ID: Final = b"\xff" * 16

ENTRIES = 0
METADATA = 1
PENDING = 2
"""Indices of a stream's trees: entries, metadata, and unacknowledged deliveries."""

_STATE: Final = b""


class State(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Stream metadata: the last id, the highest deleted id, and the count of entries ever added."""

    last: bytes = FIRST_ID
    deleted: bytes = FIRST_ID
    added: int = 0


_decode_state = msgspec.msgpack.Decoder(State).decode


class Stream(Hash):
    """A Redis stream: maps each entry id to the entry's fields and values."""

    kind = "stream"
    trees = 3
    can_block = True

    @property
    def exists(self) -> bool:
        """Whether the key exists, perhaps without entries."""
        return self.tx.find(self.name) is not None

    @property
    def state(self) -> State:
        """The stream's metadata: last id, highest deleted id, and count of entries ever added.

        Earlier releases added entries without updating the stored metadata. So if the
        newest entry is after the stored last id, the last id and the count are corrected.
        """
        packed = tree.find(self, self.roots[METADATA], _STATE)[1]
        state = State(added=len(self)) if packed is None else _decode_state(packed)
        newest = tree.last_key(self, self.roots[ENTRIES])
        if newest > state.last:
            return State(newest, state.deleted, max(state.added, len(self)))
        return state

    @state.setter
    def state(self, state: State) -> None:
        self.change(METADATA, {_STATE: encode(state)})

    def change(self, which: int, changes: Mapping[bytes, bytes | None]) -> None:
        """Apply changes to one of the stream's B+ trees. A value of None removes its key.

        `which` selects the tree: `ENTRIES`, `METADATA`, or `PENDING` (the unacknowledged
        deliveries).
        """
        self.roots[which] = tree.update(self, self.roots[which], changes)
        self.save()

    @property
    def is_empty(self) -> bool:
        """Always False, because a stream without entries must not be deleted."""
        return False

    def add(self, id_: bytes, fields: list[bytes]) -> None:
        """Add an entry at the end."""
        state = self.state
        self.roots[ENTRIES] = tree.update(self, self.roots[ENTRIES], {id_: encode(fields)})
        self.state = State(id_, state.deleted, state.added + 1)
        self.tx.filled[self.name] = None  # wake blocked readers on every entry, not only the first

    def remove(self, *ids: bytes) -> int:
        """Remove the entries with these ids, and return how many existed."""
        existing = self.values_of(ids)
        state = self.state
        if existing:
            self.change(ENTRIES, dict.fromkeys(existing))
            self.state = State(state.last, max(state.deleted, *existing), state.added)
        return len(existing)

    def trim(self, number: int) -> int:
        """Remove the `number` oldest entries. Return `number`, or 0 if `number` is negative."""
        if number > 0:
            state = self.state
            self.roots[ENTRIES] = tree.splice(self, self.roots[ENTRIES], 0, number, ())
            self.state = state
        return max(0, number)

    def places(self, first: bytes, last: bytes) -> tuple[int, int]:
        """Return the slice bounds of the entries with ids from `first` to `last`, inclusive."""
        start = tree.find(self, self.roots[ENTRIES], first)[0]
        return start, max(start, tree.find(self, self.roots[ENTRIES], last + b"\0")[0])

    def shown_entries(self, start: int, stop: int) -> list[list[object]]:
        """Return the entries at the positions `start:stop`, formatted for a reply."""
        return [shown_entry(id_, packed) for id_, packed in self.entries(start, stop)]

    def added_until(self, id_: bytes) -> int | None:
        """Return how many entries with an id up to and including `id_` were ever added.

        Entries that were removed since are counted too. Return None if the number is unknown.
        """
        state = self.state
        if not state.added or (not len(self) and id_ <= state.last) or id_ == state.last:
            return state.added
        first = self.entries(0, 1)
        if id_ > state.last or first[0][0] < id_ or first[0][0] <= state.deleted:
            return None
        removed = state.added - len(self)
        return removed + 1 if id_ == first[0][0] else removed

    def has_gaps_after(self, id_: bytes) -> bool:
        """Whether an entry with this id or a later one was deleted, other than by trimming."""
        deleted = self.state.deleted
        return len(self) > 0 and max(id_, self.entries(0, 1)[0][0], b"\0" * 15 + b"\1") <= deleted


KINDS[Stream.kind] = Stream


def shown_id(id_: bytes) -> bytes:
    """Format a packed id as ``<ms>-<sequence>``.

    >>> shown_id(read_id(b"5"))
    b'5-0'
    """
    return b"%d-%d" % (int.from_bytes(id_[:8]), int.from_bytes(id_[8:]))


def shown_entry(id_: bytes, packed: bytes) -> list[object]:
    """Format a stored entry for a reply: its id, and the list of its fields and values."""
    return [shown_id(id_), decode_fields(packed)]


def pack_id(time_ms: int, number: int) -> bytes:
    """Pack a timestamp and a sequence number into a 16-byte stream id."""
    return time_ms.to_bytes(8) + number.to_bytes(8)


def moved(id_: bytes, step: int) -> bytes | None:
    """Add `step` to a stream id. Return None if the result is out of range."""
    number = int.from_bytes(id_) + step
    return number.to_bytes(16) if 0 <= number < 1 << 128 else None


def read_id(text: bytes, number: int = 0) -> bytes:
    """Parse a stream id. `number` is the sequence number to use if the text has none.

    Raises:
        RedisError: the text is not a valid id.
    """
    time, dash, rest = text.partition(b"-")
    try:
        if not time.isdigit() or (dash and not rest.isdigit()):
            raise ValueError
        return pack_id(int(time), int(rest) if dash else number)
    except ValueError, OverflowError:
        raise RedisError("ERR Invalid stream ID specified as stream command argument") from None


def read_interval(low: bytes, high: bytes) -> tuple[bytes, bytes]:
    """Parse the bounds of an id range, and return its first and last id, inclusive.

    ``-`` and ``+`` are the lowest and highest ids. The prefix ``(`` makes a bound exclusive.

    Raises:
        RedisError: a bound is invalid.
    """
    ends = {b"-": FIRST_ID, b"+": LAST_ID}
    bounds = []
    for text, number, step, which in ((low, 0, 1, "start"), (high, 2**64 - 1, -1, "end")):
        is_open = text.startswith(b"(")
        id_ = ends[text] if text in ends else read_id(text.removeprefix(b"("), number)
        bound = moved(id_, step) if is_open else id_
        if bound is None:
            raise RedisError(f"ERR invalid {which} ID for the interval")
        bounds.append(bound)
    return bounds[0], bounds[1]
