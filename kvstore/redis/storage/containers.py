"""Lists, hashes, sets and sorted sets, as the commands use them.

Each change is written into the transaction at once. A collection without entries is a key that does
not exist.
"""

import math
import struct
from collections.abc import Iterable, Mapping, Sequence
from hashlib import blake2b
from random import Random
from typing import ClassVar, Final, Self

from kvstore.cluster.limits import VALUE_BYTES_MAX
from kvstore.common.redis_keys import Collection, Head, Node, Ref, encode
from kvstore.redis.errors import RedisError, WrongKind
from kvstore.redis.storage import tree
from kvstore.redis.storage.missing import each
from kvstore.redis.storage.transaction import Transaction
from kvstore.redis.storage.tree import Entry

REPEATED_MAX: Final = 1_000_000
"""Limit on the entries that a command such as SRANDMEMBER returns if repeats are allowed."""

FIRST_SEARCH_ITEMS: Final = 512
"""Number of items in the first window of a list search. Later windows are larger."""

_SCORE: Final = struct.Struct(">Q")
_DOUBLE: Final = struct.Struct(">d")
_SIGN: Final = 1 << 63


class Container:
    """Base class of a list, hash or other collection at a Redis key, which may not exist yet.

    The entries are in B+ trees, for which this class implements the page storage (`tree.Pages`).

    Args:
        tx: The transaction to read and write in.
        name: The key.
    """

    kind: ClassVar[str]
    trees: ClassVar[int] = 1
    can_block: ClassVar[bool] = True
    """Whether this type has blocking commands, such as BRPOP."""

    def __init__(self, tx: Transaction, name: bytes) -> None:
        head = tx.find(name)
        value = Collection(self.kind, b"", 0, [tree.EMPTY] * self.trees)
        if head is not None:
            if type(head.value) is not Collection or head.value.kind != self.kind:
                raise WrongKind
            value = head.value
        self.tx = tx
        self.name = name
        self.expires_at_ms = 0 if head is None else head.expires_at_ms
        self._id = value.id
        self._clock = value.clock
        self.roots = [*value.roots, *[tree.EMPTY] * (self.trees - len(value.roots))]

    def __len__(self) -> int:
        return tree.count(self.roots[0])

    @property
    def is_empty(self) -> bool:
        """Whether the collection has no entries, so that saving it deletes its key."""
        return not len(self)

    def read(self, refs: Sequence[Ref]) -> list[Node]:
        """Return the B+ tree nodes in the referenced pages. Raise `Missing` on a cache miss."""
        return self.tx.find_pages(self.name, self._id, refs)

    def write(self, number: int, node: Node) -> Ref:
        """Store a B+ tree node in page `number` (0: a new page), and return its reference."""
        if not self._id:
            self._id = self.tx.create(self.name)
        if not number:
            number = self._new_page_number()
        revision = _revision_of(node)
        if node.long_bytes > tree.PAGE_BYTES:
            _check_length(revision, node)
        self.tx.pages[self._id, number] = revision, node
        return [number, revision, tree.count(node)]

    def _new_page_number(self) -> int:
        """Return an unused number for a new page of this collection's B+ tree.

        The number is at least the command's Unix time in milliseconds. A plain counter would go
        back when a backup is restored, and then repeat numbers. Garbage collection assumes that the
        number of a dropped page is not used again.
        """
        self._clock = max(self._clock + 1, self.tx.begun_ms)
        return self._clock

    def drop(self, number: int) -> None:
        """Delete the B+ tree page `number` in the transaction."""
        self.tx.pages[self._id, number] = None

    def entries(self, start: int = 0, stop: int | None = None, which: int = 0) -> list[Entry]:
        """Return the entries from position `start` up to but excluding `stop`, in order.

        `which` selects the B+ tree: 0 is the main one, and 1 is a sorted set's index by score.
        """
        stop = tree.count(self.roots[which]) if stop is None else stop
        return tree.entries(self, self.roots[which], max(0, start), stop)

    def sample(self, number: int) -> list[Entry]:
        """Return up to `number` distinct random entries.

        If `number` is negative, make ``-number`` independent picks instead, so entries can repeat.

        Raises:
            RedisError: there would be more than `REPEATED_MAX` independent picks.
        """
        if number < -REPEATED_MAX:
            raise RedisError("ERR value is out of range")
        generator = Random(self.tx.seed)
        places = range(len(self))
        if number >= 0 or not places:
            chosen = generator.sample(places, max(0, min(number, len(places))))
        else:
            chosen = generator.choices(places, k=-number)
        if len(chosen) > len(places) // 16:  # nearly all pages are needed anyway
            entries = self.entries()
            return [entries[at] for at in chosen]
        return each(lambda at: self.entries(at, at + 1)[0], chosen)

    def splice(self, at: int, gone: int, new: Sequence[Entry] = (), which: int = 0) -> None:
        """Remove `gone` entries at position `at`, and insert the entries `new` in their place.

        `which` selects the B+ tree: 0 is the main one, and 1 is a sorted set's index by score.
        """
        self.roots[which] = tree.splice(self, self.roots[which], at, gone, new)
        if which == 0:
            self.save()

    def save(self) -> None:
        """Write this collection's metadata and B+ tree roots to its key, within the transaction.

        If the collection is empty, delete the key instead.
        """
        if self.is_empty:
            self.tx.delete(self.name)
            if self._id:
                self.tx.owners[self._id] = None
            self._id = b""
            self.expires_at_ms = 0
            return
        if self.can_block and self.tx.find(self.name) is None:
            self.tx.filled[self.name] = None
        value = Collection(self.kind, self._id, self._clock, list(self.roots))
        self.tx.put(self.name, Head(value, self.expires_at_ms))

    def copy(self, source: Self) -> None:
        """Replace this collection with a copy of another one, including its expiry time."""
        self._id = b""
        self._clock = 0
        self.expires_at_ms = source.expires_at_ms
        self.roots = [tree.EMPTY] * self.trees
        self.tx.delete(self.name)
        for which in reversed(range(self.trees)):
            self.splice(0, 0, source.entries(which=which), which=which)


class List(Container):
    """A list. Its entries have no keys, only positions."""

    kind = "list"

    def add(self, at: int, items: Iterable[bytes]) -> None:
        """Insert items before a position."""
        self.splice(at, 0, [(b"", item) for item in items])

    def items(self, start: int = 0, stop: int | None = None) -> list[bytes]:
        """Return the list's items from position `start` up to but excluding `stop`."""
        return [item for _, item in self.entries(start, stop)]

    def search(self, item: bytes, most: int, *, backward: bool, within: int = 0) -> list[int]:
        """Return the positions of an item, reading only as much of the list as necessary.

        Args:
            item: The item.
            most: Stop after this many matches; 0 finds all.
            backward: Whether to search from the tail. The positions are in the order of the search.
            within: Compare only this many items; 0 compares all.
        """
        length = len(self)
        end = min(within or length, length)
        positions: list[int] = []
        done = 0
        while done < end and not 0 < most <= len(positions):
            # Each window may cost a request and another run, so the windows grow fast.
            stop = min(max(FIRST_SEARCH_ITEMS, 8 * done), end) if most else end
            first = length - stop if backward else done
            last = length - done if backward else stop
            found = [at for at, one in enumerate(self.items(first, last), first) if one == item]
            positions += reversed(found) if backward else found
            done = stop
        return positions[: most or None]

    def pop(self, at: int, number: int = 1) -> list[bytes]:
        """Remove and return up to `number` items, starting at position `at`."""
        popped = self.items(at, at + number)
        if popped:
            self.splice(at, len(popped))
        return popped


class LongString(List):
    """A string too long for one record, stored as a list of chunks. A change rewrites them all."""

    kind = "string"
    can_block = False


class Hash(Container):
    """A Redis hash: a map from fields to values, sorted bytewise by field."""

    kind = "hash"
    can_block = False

    def get(self, field: bytes) -> bytes | None:
        """Return the value of a field."""
        return tree.find(self, self.roots[0], field)[1]

    def values_of(self, fields: Iterable[bytes]) -> dict[bytes, bytes]:
        """Return the values of the fields that exist."""
        return tree.values_of(self, self.roots[0], fields)

    def update(self, entries: Mapping[bytes, bytes | None]) -> int:
        """Set fields, removing those whose value is None. Return the change in length."""
        old = self.values_of(entries)
        before = len(self)
        changes = {field: value for field, value in entries.items() if old.get(field) != value}
        if changes:
            self.roots[0] = tree.update(self, self.roots[0], changes)
            self.save()
        return len(self) - before

    def set(self, field: bytes, value: bytes) -> bool:
        """Store a field; returns whether it is new."""
        return self.update({field: value}) > 0

    def remove(self, *fields: bytes) -> int:
        """Remove fields; returns how many existed."""
        return -self.update(dict.fromkeys(fields))

    def after(self, field: bytes, number: int) -> list[Entry]:
        """Return up to `number` entries that sort after `field`, which need not exist."""
        at, value = tree.find(self, self.roots[0], field)
        if value is not None:
            at += 1
        return self.entries(at, at + number)


class Set(Hash):
    """A set: a hash without values."""

    kind = "set"

    def members(self) -> list[bytes]:
        """Return all members."""
        return [member for member, _ in self.entries()]


class SortedSet(Container):
    """A sorted set: one tree from members to scores, and one in the order of the scores."""

    kind = "zset"
    trees = 2

    def scores(self, members: Iterable[bytes]) -> dict[bytes, float]:
        """Return the scores of the members that exist."""
        found = tree.values_of(self, self.roots[0], members)
        return {member: unpack_score(packed) for member, packed in found.items()}

    def score(self, member: bytes) -> float | None:
        """Return the score of a member."""
        return self.scores([member]).get(member)

    def update(self, scores: Mapping[bytes, float | None]) -> int:
        """Set scores, removing members whose score is None. Return the change in length."""
        old = tree.values_of(self, self.roots[0], scores)
        before = len(self)
        members: dict[bytes, bytes | None] = {}
        ranked: dict[bytes, bytes | None] = {}
        for member, score in scores.items():
            packed = None if score is None else pack_score(score)
            if packed == old.get(member):
                continue
            members[member] = packed
            if member in old:
                ranked[old[member] + member] = None
            if packed is not None:
                ranked[packed + member] = b""
        if members:
            self.roots[1] = tree.update(self, self.roots[1], ranked)
            self.roots[0] = tree.update(self, self.roots[0], members)
            self.save()
        return len(self) - before

    def remove(self, *members: bytes) -> int:
        """Remove members; returns how many existed."""
        return -self.update(dict.fromkeys(members))

    def position(self, ranked: bytes) -> int:
        """Return the rank that an entry has, or would have, in the order of the scores.

        `ranked` is the entry's sort key: the score from `pack_score`, followed by the member.
        """
        return tree.find(self, self.roots[1], ranked)[0]

    def rank(self, member: bytes) -> int | None:
        """Return the position of a member in the order of the scores."""
        packed = tree.find(self, self.roots[0], member)[1]
        return None if packed is None else self.position(packed + member)

    def ranked(self, start: int = 0, stop: int | None = None) -> list[tuple[bytes, float]]:
        """Return the (member, score) pairs at the positions `start:stop`, lowest score first."""
        found = self.entries(start, stop, which=1)
        return [(ranked[8:], unpack_score(ranked[:8])) for ranked, _ in found]

    def after(self, member: bytes, number: int) -> list[Entry]:
        """Return up to `number` (member, score) pairs whose members sort bytewise after `member`.

        Each score is encoded as eight bytes; decode it with `unpack_score`.
        """
        at, score = tree.find(self, self.roots[0], member)
        if score is not None:
            at += 1
        return self.entries(at, at + number)


def _revision_of(node: Node) -> int:
    """Return a page's revision, which is a hash of its content.

    A counter would not do, because it would repeat values after a backup is restored.
    """
    return int.from_bytes(blake2b(encode(node), digest_size=8).digest())


def _check_length(revision: int, node: Node) -> None:
    """Raise `RedisError` if a B+ tree node is too large to be stored as one value.

    The node is stored together with its `revision` (a hash of its content), so both count.

    Commands are committed in batches. Without this check, the store would reject the whole batch,
    and the other commands in it would fail too.
    """
    if (excess := len(encode((revision, node))) - VALUE_BYTES_MAX) > 0:
        raise RedisError(
            f"ERR an entry of a collection is {excess:,} bytes too long, the limit is just under "
            "1 MiB; nothing was written"
        )


def pack_score(score: float) -> bytes:
    """Encode a score as eight bytes whose byte order matches numeric order.

    >>> scores = [-math.inf, -2.5, 0.0, 1e-300, 3.0, math.inf]
    >>> [unpack_score(packed) for packed in sorted(map(pack_score, scores))] == scores
    True
    """
    (bits,) = _SCORE.unpack(_DOUBLE.pack(score + 0.0))  # -0.0 becomes 0.0
    return _SCORE.pack(bits ^ (2 * _SIGN - 1) if bits & _SIGN else bits | _SIGN)


def unpack_score(packed: bytes) -> float:
    """Decode a score that `pack_score` has encoded."""
    (bits,) = _SCORE.unpack(packed)
    bits = bits ^ _SIGN if bits & _SIGN else bits ^ (2 * _SIGN - 1)
    score: float = _DOUBLE.unpack(_SCORE.pack(bits))[0]
    return score


KINDS: Final[dict[str, type[Container]]] = {
    one.kind: one for one in (List, LongString, Hash, Set, SortedSet)
}

assert pack_score(-math.inf) < pack_score(0.0) < pack_score(math.inf)
