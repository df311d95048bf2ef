"""Consumer groups: each stream entry goes to one consumer, and is pending until acknowledged.

A group stores the last id that it has delivered. Pending entries are kept in a separate tree,
sorted by group and id. So a group needs no storage for the other entries of the stream, and listing
one consumer's pending entries reads those of the whole group.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import msgspec

from kvstore.common.redis_keys import encode
from kvstore.redis.storage import tree
from kvstore.redis.storage.streams import FIRST_ID, LAST_ID, METADATA, PENDING, Stream

_GROUP = b"g"
_CONSUMER = b"h"

_FIRST_READ_ENTRIES: Final = 500
"""Number of entries in the first read of a prefix scan. Each further read doubles it."""


class Progress(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How far a consumer group has read its stream.

    Attributes:
        last: The id of the last entry that was delivered to the group.
        entries: The number of entries that the group has read; -1 if unknown.
    """

    last: bytes
    entries: int


class Delivery(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A pending entry: its consumer, its last delivery time (Unix ms), and its delivery count."""

    consumer: bytes
    at_ms: int
    count: int


_decode_progress = msgspec.msgpack.Decoder(Progress).decode
_decode_delivery = msgspec.msgpack.Decoder(Delivery).decode
_decode_time = msgspec.msgpack.Decoder(int).decode


class Group:
    """A consumer group of a Redis stream. The group need not exist yet.

    Args:
        stream: The stream that the group reads.
        name: The group's name.

    Attributes:
        progress: How far the group has read the stream; None if the group does not exist.
    """

    def __init__(self, stream: Stream, name: bytes) -> None:
        self.stream: Final = stream
        self.name: Final = name
        self._prefix = len(name).to_bytes(4) + name
        packed = tree.find(stream, stream.roots[METADATA], _GROUP + name)[1]
        self.progress = None if packed is None else _decode_progress(packed)

    def advance(self, progress: Progress) -> None:
        """Store the group's read position. This creates the group if it does not exist."""
        self.progress = progress
        self.stream.change(METADATA, {_GROUP + self.name: encode(progress)})

    def destroy(self) -> None:
        """Remove the group with its consumers."""
        consumers = [_CONSUMER + self._prefix + name for name in self.consumers()]
        self.change({id_: None for id_, _ in self.pending()})
        self.stream.change(METADATA, dict.fromkeys([_GROUP + self.name, *consumers]))
        self.progress = None

    def lag(self) -> int | None:
        """Return the number of entries not yet delivered, or None if that cannot be determined."""
        assert self.progress is not None
        added = self.stream.state.added
        if added and (self.progress.entries < 0 or self.stream.has_gaps_after(self.progress.last)):
            read = self.stream.added_until(self.progress.last)
            return None if read is None else added - read
        return added - self.progress.entries if added else 0

    def deliver(self, count: int) -> list[tuple[bytes, bytes]]:
        """Return up to `count` undelivered entries (0: all), and advance the read position."""
        assert self.progress is not None
        start, stop = self.stream.places(self.progress.last + b"\0", LAST_ID)
        entries = self.stream.entries(start, min(stop, start + count) if count else stop)
        read = self.progress.entries
        for id_, _ in entries:
            if read >= 0 and not self.stream.has_gaps_after(id_):
                read += 1
            else:
                known = self.stream.added_until(id_)
                read = -1 if known is None else known
        if entries:
            self.advance(Progress(entries[-1][0], read))
        return entries

    # -- consumers -----------------------------------------------------------------------------

    def consumers(self) -> dict[bytes, int]:
        """Return all consumers, with the Unix milliseconds when each was last seen."""
        found = _scan_prefix(self.stream, METADATA, _CONSUMER + self._prefix)
        return {name: _decode_time(packed) for name, packed in found}

    def touch_consumer(self, consumer: bytes) -> None:
        """Set a consumer's last-seen time to now. This creates the consumer if it is new."""
        seen = encode(self.stream.tx.now_ms)
        self.stream.change(METADATA, {_CONSUMER + self._prefix + consumer: seen})

    def forget(self, consumer: bytes) -> int:
        """Remove a consumer and its pending entries, and return the number of those entries."""
        gone = [id_ for id_, one in self.pending() if one.consumer == consumer]
        self.change(dict.fromkeys(gone))
        self.stream.change(METADATA, {_CONSUMER + self._prefix + consumer: None})
        return len(gone)

    # -- pending entries -----------------------------------------------------------------------

    def pending(
        self, first: bytes = FIRST_ID, last: bytes = LAST_ID
    ) -> Iterator[tuple[bytes, Delivery]]:
        """Yield pending entries in the order of their ids."""
        for id_, packed in _scan_prefix(self.stream, PENDING, self._prefix, first, last + b"\0"):
            yield id_, _decode_delivery(packed)

    def pending_count(self) -> int:
        """Return how many entries are pending."""
        root = self.stream.roots[PENDING]
        start = tree.find(self.stream, root, self._prefix)[0]
        return tree.find(self.stream, root, self._prefix + LAST_ID + b"\0")[0] - start

    def deliveries(self, ids: Iterable[bytes]) -> dict[bytes, Delivery]:
        """Return the delivery records of the ids that are pending, by id."""
        keys = [self._prefix + id_ for id_ in ids]
        found = tree.values_of(self.stream, self.stream.roots[PENDING], keys)
        return {key[len(self._prefix) :]: _decode_delivery(one) for key, one in found.items()}

    def change(self, deliveries: Mapping[bytes, Delivery | None]) -> None:
        """Update the group's pending entries. A value of None removes the entry."""
        changes = {
            self._prefix + id_: None if one is None else encode(one)
            for id_, one in deliveries.items()
        }
        self.stream.change(PENDING, changes)


def groups_of(stream: Stream) -> list[Group]:
    """Return the consumer groups of a stream, sorted by name."""
    return [Group(stream, name) for name, _ in _scan_prefix(stream, METADATA, _GROUP)]


def _scan_prefix(
    stream: Stream, which: int, prefix: bytes, first: bytes = b"", last: bytes | None = None
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key-value pairs under a key prefix in one of a stream's index trees.

    `which` is the tree's index in ``stream.roots``. Keys are yielded without `prefix`, from `first`
    up to, but not including, `last`.
    """
    root = stream.roots[which]
    at = tree.find(stream, root, prefix + first)[0]
    number = _FIRST_READ_ENTRIES
    while part := tree.entries(stream, root, at, min(at + number, tree.count(root))):
        for key, value in part:
            if not key.startswith(prefix) or (last is not None and key >= prefix + last):
                return
            yield key[len(prefix) :], value
        at += len(part)
        number *= 2  # each read may cost a request, so keep the reads few
