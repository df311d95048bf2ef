"""Transactions in memory: a read set and a write set on top of the page cache.

Every command is a plain function of a `Transaction`. It reads cached records, and its changes stay
in the write set until its group commits (`kvstore.redis.execution.partition`). On a cache miss it
raises `Missing`; the record is read, and the command runs again from the beginning. So no command
waits for I/O, and none can leave half of its work.

Transactions nest: a command in a ``MULTI`` or a script has its own write set, which is merged into
the outer one when the command succeeds. All levels share one read set. It holds the names of keys,
and the commit succeeds only if all of them still have their cached versions.
"""

import secrets
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import Final, NamedTuple

from kvstore.cluster.limits import VALUE_BYTES_MAX
from kvstore.common.redis_keys import (
    ALL,
    ID_BYTES,
    NAME_BYTES_MAX,
    Collection,
    Head,
    Node,
    PageId,
    Ref,
    Watched,
)
from kvstore.redis.errors import RedisError
from kvstore.redis.storage.cursors import Cursors
from kvstore.redis.storage.missing import Missing, each

MANY_PAGES: Final = 256
"""Fewer short pages than this always fit into a batch, so their bytes are not counted."""

RECORD_BYTES: Final = 400
"""Upper bound for the size of a record in a batch, without its key and value."""


UNKNOWN: Final = Head(b"")
"""Sentinel returned in place of the head of a key that is not cached."""

_LONG_AGO_MS: Final = 10**12
"""A Unix time in 2001, which has passed whatever the clocks say."""


class CacheView:
    """The cached data that Redis commands run against, so that they never wait for I/O.

    Each read-only command, and each group of commands that commit together, has its own view of the
    gateway's cache. A page that is read through the view stays available in it, even if the shared
    cache evicts that page.

    Args:
        heads: The main record (`Head`) of each cached Redis key, with its string value or the root
            of its collection. None means that the key is known not to exist.
        pages: The cached pages (B+ tree nodes of large collections), as (revision, node) by page
            id. This dict is shared with the other views.
        listeners: A function that returns the number of subscriptions at this gateway that match a
            given Pub/Sub channel.
        read: A function that loads missing records from the cluster into a view. It is None in a
            Lua process, which must ask the gateway for records.
        cursors: Maps the clients' SCAN cursors to scan positions.
        salt: Random bytes from which the ids of new collections are derived; generated if None.
    """

    def __init__(
        self,
        heads: dict[bytes, Head | None],
        pages: dict[PageId, tuple[int, Node]],
        listeners: Callable[[bytes], int] = lambda _: 0,
        read: Callable[[CacheView, Missing], Awaitable[object]] | None = None,
        cursors: Cursors | None = None,
        salt: bytes | None = None,
    ) -> None:
        self.salt = salt or secrets.token_bytes(16)
        self.read: Final = read
        self.cursors: Final = cursors or Cursors()
        self.heads: Final = heads
        self.pages: Final = pages
        self.listeners: Final = listeners
        self.held: Final[dict[tuple[PageId, int], Node]] = {}
        """Pinned pages, by id and revision. `pages` may evict a page at any time."""
        self.fresh: Final[set[bytes]] = set()
        """Keys read through this view. The nodes' clock has decided whether they have expired."""
        self.listings: Final[dict[bytes, list[bytes]]] = {}
        """The names of all keys with a prefix, by prefix."""
        self.absences: Final[dict[bytes, bytes]] = {}
        """The versions of absences (`kvstore.redis.storage.absences`)."""
        self.script_restarts = 0
        """How often a script had to run again because its keys had changed."""

    def page(self, page: PageId, revision: int) -> Node | None:
        """Return a page (a tree node of a Redis collection), or None if `revision` is not cached.

        The page is pinned, so that it stays available here even if the shared cache evicts it.
        """
        shared = self.pages.get(page)
        if shared is not None and shared[0] == revision:
            self.held[page, revision] = shared[1]
        return self.held.get((page, revision))


class Changes(NamedTuple):
    """The write set of a transaction that ran in another process, for `Transaction.merge`."""

    heads: dict[bytes, Head | None]
    pages: dict[PageId, tuple[int, Node] | None]
    owners: dict[bytes, bytes | None]
    created: set[bytes]
    messages: list[tuple[bytes, bytes]]
    filled: dict[bytes, None]


class Transaction:
    """An in-memory transaction: the read set and write set of one or more Redis commands.

    Args:
        cache: The cached records that the commands read.
        now_ms: The Unix time that all the commands see.
        outer: The enclosing transaction, if this one is nested, as for a command inside a MULTI.
        seed: The seed for random choices, as in SPOP. It stays the same when a command is rerun, so
            that the rerun needs the same records. Two writing commands never share a seed.
    """

    def __init__(
        self, cache: CacheView, now_ms: int, outer: Transaction | None = None, seed: int = 0
    ) -> None:
        self.seed: Final = seed
        self.cache: Final = cache
        self.now_ms: Final = now_ms
        self.is_time_known: bool = outer is None or outer.is_time_known
        """False if `now_ms` may be from a clock that is ahead (rule 50)."""
        self.ttl_refusal: str = "" if outer is None else outer.ttl_refusal
        """Why no deadline may count from `now_ms`; empty if one may."""
        self.begun_ms = now_ms
        """When the command ran for the first time."""
        self.outer: Final = outer
        self.heads: dict[bytes, Head | None] = {}
        self.pages: dict[PageId, tuple[int, Node] | None] = {}
        self.owners: dict[bytes, bytes | None] = {}
        """Changed owner records: the key's name by collection id; None deletes the record."""
        self.created: set[bytes] = set()
        """The ids of the collections that got their first pages in this transaction."""
        self.messages: list[tuple[bytes, bytes]] = []
        self.filled: dict[bytes, None] = {}
        """Keys that may now have an item for a blocked command."""
        self.read_set: set[bytes] = set() if outer is None else outer.read_set
        self.read_pages: dict[PageId, int] = {} if outer is None else outer.read_pages
        """The pages that were read from the store, with their revisions."""
        self.absences: set[bytes] = set() if outer is None else outer.absences
        """The absence records in the read set."""
        self.missed: list[Missing] = [] if outer is None else outer.missed
        """All cache misses, including those whose exception a command has caught."""

    def check_time(self) -> None:
        """Raise `RedisError` if the gateway's time is not fit for a new deadline (rule 50)."""
        if self.ttl_refusal:
            raise RedisError(f"ERR {self.ttl_refusal}")

    def has_passed(self, at_ms: int) -> bool:
        """Return whether an expiry time has certainly passed. If not, the nodes will judge it."""
        return at_ms <= (self.now_ms if self.is_time_known else _LONG_AGO_MS)

    def inner(self, seed: int) -> Transaction:
        """Begin a nested transaction, whose writes are discarded unless it is passed to `merge`.

        `seed` is the seed for its random choices, as in SPOP.
        """
        return Transaction(self.cache, self.now_ms, self, seed)

    def merge(self, inner: Transaction | Changes) -> None:
        """Add the write set of a nested transaction."""
        self.heads |= inner.heads
        self.pages |= inner.pages
        self.owners |= inner.owners
        self.created |= inner.created
        self.messages += inner.messages
        self.filled |= inner.filled

    def execute[T](self, run: Callable[[Transaction], T]) -> T:
        """Run the command `run` in this transaction, and return its result.

        Raises:
            Missing: the command needs records that are not in memory. The caller must load them and
                run the command again. This is raised even if the command itself caught `Missing`.
        """
        self.missed.clear()
        try:
            result = run(self)
        except Missing as missing:
            raise self._all_missed(missing) from None
        except RedisError:
            if not self.missed:
                raise
        else:
            if not self.missed:
                return result
        raise self._all_missed(Missing())

    def _all_missed(self, missing: Missing) -> Missing:
        """Add the transaction's earlier cache misses to the exception `missing`, and return it."""
        for one in self.missed:
            missing.add(one)
        return missing

    @property
    def size(self) -> int:
        """The number of records, read or written, that count towards the size limit of a commit."""
        # Pages of new collections do not count, because they can be stored before the commit.
        pages = sum([page[0] not in self.created for page in self.pages]) if self.pages else 0
        return len(self.heads.keys() | self.read_set) + pages + len(self.owners)

    def length(self) -> tuple[int, int]:
        """Estimate how many bytes this transaction writes, for the limits on the size of a commit.

        Returns:
            Two sizes, whose sum is the total. The first is the data that must be in the atomic
            commit. The second is the data that can be stored before the commit, in separate
            requests: the B+ tree pages of new collections, and the part of the Pub/Sub messages
            that does not fit into one record.
        """
        before: list[Node] = []
        nodes: list[Node] = []
        for (collection, _), written in self.pages.items():
            if written is not None:
                destination = before if collection in self.created else nodes
                destination.append(written[1])
        published = sum([len(text) for _, text in self.messages]) if self.messages else 0
        overflow = max(0, published - VALUE_BYTES_MAX)
        # Messages that fit into one record count at eight times their size. Several transactions
        # are committed together, and this margin lets all their messages share a record.
        length = VALUE_BYTES_MAX if overflow else 8 * published
        for name, head in self.heads.items():
            length += len(name)
            if head is not None and type(head.value) is bytes:
                length += len(head.value)
            elif head is not None:
                nodes += head.value.roots  # type: ignore[union-attr]
        if not nodes and not before:
            return length, overflow
        # `_length` ignores small pages (tree nodes) unless there are hundreds of them.
        return length + _length(nodes), _length(before) + overflow

    @property
    def writes(self) -> bool:
        """Whether there is a change to store or a message to publish."""
        return bool(self.heads or self.pages or self.messages)

    def find(self, name: bytes) -> Head | None:
        """Look up a Redis key, and add it to the read set.

        Return the key's main record (`Head`), or None if the key does not exist.
        """
        layer: Transaction | None = self
        while layer is not None:
            if name in layer.heads:
                return layer.heads[name]
            layer = layer.outer
        self.read_set.add(name)
        head = self._stored(name)
        if head is UNKNOWN:
            raise self._miss(Missing([name]))
        return head

    def peek(self, name: bytes) -> Head | None:
        """Look up a Redis key without adding it to the read set.

        Return the key's main record (`Head`), or None if the key does not exist. On a cache miss,
        return the sentinel `UNKNOWN` instead of raising `Missing`.
        """
        layer: Transaction | None = self
        while layer is not None:
            if name in layer.heads:
                return layer.heads[name]
            layer = layer.outer
        return self._stored(name)

    def _stored(self, name: bytes) -> Head | None:
        head = self.cache.heads.get(name, UNKNOWN)
        if head is None or head is UNKNOWN:
            return head
        if 0 < head.expires_at_ms <= self.now_ms:
            return head if name in self.cache.fresh else UNKNOWN
        return head

    def find_all(self, names: Iterable[bytes]) -> list[Head | None]:
        """Look up several Redis keys, and add them to the read set.

        Return the main record (`Head`) of each key, with None for a key that does not exist.

        Raises:
            Missing: some keys are not cached. It lists them all, so that one request can load them.
        """
        return each(self.find, names)

    def names(self, prefix: bytes) -> list[bytes]:
        """Return the names of all keys with a prefix. The listing is not part of the read set."""
        stored = self.cache.listings.get(prefix)
        if stored is None:
            raise self._miss(Missing(prefixes=[prefix]))
        names = set(stored)
        for layer in reversed([*self.layers()]):
            for name, head in layer.heads.items():
                if head is None:
                    names.discard(name)
                elif name.startswith(prefix):
                    names.add(name)
        return sorted(names)

    def one_by_one(self, names: Sequence[bytes]) -> Iterator[bytes]:
        """Yield the Redis keys `names`, adding each to the read set just before it is yielded.

        So a caller that stops early, as BZPOPMIN does, does not depend on the remaining keys.

        Raises:
            Missing: the next key is not cached. The error also lists all later uncached keys, so
                that one request can load them all.
        """
        for at, name in enumerate(names):
            try:
                self.find(name)
            except Missing:
                self.find_all(names[at:])
            yield name

    def put(self, name: bytes, head: Head) -> None:
        """Set the Redis key `name` to the value and expiry time in `head`, in this transaction."""
        if len(name) > NAME_BYTES_MAX:
            raise RedisError(
                f"ERR the key has {len(name):,} bytes, the limit is {NAME_BYTES_MAX:,}"
            )
        self._replace(name, head)

    def delete(self, name: bytes) -> None:
        """Remove a key. If it holds a large collection, the collection's data is deleted later."""
        self._replace(name, None)

    def create(self, name: bytes) -> bytes:
        """Allocate and return a storage id for the collection at key `name`.

        A collection needs an id once it is large enough to be stored as a tree of separate records.
        The ids are deterministic: a command that is rerun with the same `seed` and the same
        ``cache.salt`` gets the same ids again.
        """
        # Deterministic ids keep the inputs of a later Lua script unchanged when this command is
        # rerun, so the script need not be rerun too.
        number = b"%d %d" % (self.seed, len(self.created))
        collection = blake2b(number, digest_size=ID_BYTES, key=self.cache.salt).digest()
        self.owners[collection] = name
        self.created.add(collection)
        return collection

    def _replace(self, name: bytes, head: Head | None) -> None:
        old = self.cache.heads.get(name)
        if _is_stream(old) and not _is_stream(head):
            self.filled[name] = None  # wake blocked consumers: their stream is gone
        self.heads[name] = head

    def deleted_streams(self) -> list[bytes]:
        """Return the names of the Redis streams that this transaction deletes.

        A key is left out if the gateway has not loaded it, because its type is then unknown.
        """
        deleted = (name for name in self.filled if self.heads.get(name) is None)
        return [name for name in deleted if _is_stream(self.cache.heads.get(name))]

    def is_unchanged(self, name: bytes, watched: Watched) -> bool:
        """Whether a key is unchanged since WATCH saved its version as `watched`."""
        head = self.find(name)
        if any(name in layer.heads for layer in self.layers()):
            return False
        if type(watched) is bytes or head is not None:
            return head is not None and head.version == watched
        self.absences |= {name, ALL}
        if missing := self.absences - self.cache.absences.keys():
            raise self._miss(Missing(absences=missing))
        return (self.cache.absences[name], self.cache.absences[ALL]) == watched

    def layers(self) -> Iterable[Transaction]:
        """Yield this transaction and the enclosing ones, innermost first."""
        layer: Transaction | None = self
        while layer is not None:
            yield layer
            layer = layer.outer

    def find_pages(self, name: bytes, collection: bytes, refs: Iterable[Ref]) -> list[Node]:
        """Return the referenced pages of a collection. Raise `Missing` if any is not cached."""
        found: list[Node] = []
        missing: dict[PageId, int] = {}
        for number, revision, _ in refs:
            page = collection, number
            node = self.peek_page(page, revision)
            if node is None or (page, revision) in self.cache.held:
                self.read_pages[page] = revision
            if node is None:
                missing[page] = revision
            else:
                found.append(node)
        if missing:  # the head is read with them: it may refer to other pages by now
            raise self._miss(Missing([name], missing))
        return found

    def peek_page(self, page: PageId, revision: int) -> Node | None:
        """Return a tree node of a Redis collection, looking first in this transaction's own writes.

        Return None if the given revision of the node is neither written here nor cached.
        """
        for layer in self.layers():
            written = layer.pages.get(page)
            if written is not None and written[0] == revision:
                return written[1]
        return self.cache.page(page, revision)

    def _miss(self, missing: Missing) -> Missing:
        self.missed.append(missing)
        return missing


def _is_stream(head: Head | None) -> bool:
    return head is not None and type(head.value) is Collection and head.value.kind == "stream"


def _length(nodes: list[Node]) -> int:
    if len(nodes) < MANY_PAGES:
        return sum([node.long_bytes for node in nodes])
    return sum([node.size_bytes + RECORD_BYTES for node in nodes])
