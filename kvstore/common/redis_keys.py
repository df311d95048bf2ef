"""The storage format of a Redis database: the keys and values of all its records.

Every record of a *partition* begins with the same ``{tag}``, so all of them are in one slot and one
atomic batch can change any of them. A database is one partition. A *spread* database has
`SPREAD_PARTITIONS`, and a key belongs to one of them by the rule of Redis Cluster. Its first
one, or the only one of another database, is the *main* partition, which has the published messages.

==========================  ==================================================================
``{redis:0}k`` key          the *head* of a Redis key: its value, or the roots of its B+ trees
``{redis:0}p`` id, number   a *page* of a collection that is too large for its head
``{redis:0}o`` id           the *owner*: the name of the key whose pages have this id
``{redis:0}d`` id           a *draft*: marks pages that are stored before their head (`drafts`)
``{redis:0}a`` key          an *absence*: a client watches this key, which does not exist
``{redis:0}n``              the last *notification* to the other gateways that has no messages
``{redis:0}n`` id           expires soon: a notification with published messages
``{redis:0}m`` id, number   expires soon: the *overflow* of a notification with long messages
``{redis:0}f`` layout       the database has this *layout*: ``single`` or ``spread`` (`layouts`)
``{redis:0}t``              never stored: gateways take turns at this key
``{redis:0}l``              expires soon: the *lock* of the partition
``{redis:0}w``              expires soon: a *demand* that all gateways take turns
``{redis:0}c``              expires soon: its expiry time shows the nodes' clock
==========================  ==================================================================

The head of a string is its bytes. The head of a collection is a `Collection`.

**Each change of a Redis key replaces its head.** So the version of the head stands for the whole
key, whatever its type and length: a batch that checks the head has checked all pages.

Expiry is the time to live of the head, and deleting a key deletes only its head. The owner record
lets the garbage collection find the pages that are left (`kvstore.redis.execution.garbage`).
"""

import re
from binascii import crc_hqx
from typing import Any, Final, NamedTuple

import msgspec

from kvstore.cluster.limits import KEY_BYTES_MAX

SPREAD_PARTITIONS: Final = 16_384
"""Partitions of a spread database, as many as a Redis Cluster has slots."""

NAME_BYTES_MAX: Final = KEY_BYTES_MAX - 32
"""The longest Redis key: the store's limit without the tag."""

REDIS: Final = b"{redis:"
ID_BYTES: Final = 8

HEAD: Final = b"k"
PAGE: Final = b"p"
OWNER: Final = b"o"
DRAFT: Final = b"d"
ABSENCE: Final = b"a"
NOTIFICATION: Final = b"n"
OVERFLOW: Final = b"m"
LAYOUT: Final = b"f"
TURN: Final = b"t"
LOCK: Final = b"l"
DEMAND: Final = b"w"
CLOCK: Final = b"c"

SINGLE: Final = b"single"
SPREAD: Final = b"spread"

_TAG: Final = rb"(\{redis:[0-9a-f:]+\})"
DATABASE_PREFIX: Final = re.compile(rb"\{redis:\d+[:}]")
PAGE_KEY: Final = re.compile(_TAG + PAGE + b"(.{%d}).{6}" % ID_BYTES, re.DOTALL)
RECORD_KEY: Final = re.compile(rb"(\{redis:[^}]*\})(.)(.*)", re.DOTALL)
"""The groups are the tag of the partition, the kind of record, and its name."""
SHOWS_LAYOUT: Final = re.compile(
    rb"\{redis:(\d+)(:[0-9a-f]{4})?\}(?:%b|%b(%b|%b)\Z)" % (HEAD, LAYOUT, SINGLE, SPREAD)
)
"""The key of a head or a layout record. The groups are the database, partition and layout."""

DATABASES_MAX: Final = 16
"""Number of databases, the same as Redis's default."""

ALL: Final = b""
"""Name of the absence record that stands for all keys (see `absences`)."""

Watched = bytes | tuple[bytes, bytes]
"""What ``WATCH`` saves: a key's version, or for an absent key the versions of two absence records,
its own and `ALL`."""

Ref = list[Any]
"""A child page: its number, its revision, and how many entries are below it."""


class Node(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An immutable node of a B+ tree.

    A leaf (level 0) holds keys and their values. An inner node holds a separator key and a page
    reference (`Ref`) for each child.
    """

    level: int
    keys: list[bytes]
    values: list[Any]

    @property
    def size_bytes(self) -> int:
        """The bytes of all keys in this B+ tree node, plus those of the values if it is a leaf."""
        return sum(map(len, self.keys)) + (0 if self.level else sum(map(len, self.values)))

    @property
    def long_bytes(self) -> int:
        """The size of this B+ tree node in bytes, or 0 if the node is known to fit into a page."""
        # A leaf with several entries need not be measured, because it is split when it outgrows a
        # page. A leaf with one long entry cannot be split. An inner node with long keys can exceed
        # a page too, because a split must leave it at least two children.
        return self.size_bytes if self.level or len(self.keys) == 1 else 0


class Collection(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The stored value of a Redis collection, such as a list or hash: the roots of its B+ trees.

    Attributes:
        kind: The Redis type.
        id: The id under which the other tree nodes (pages) are stored; empty until there are any.
        clock: The last page number that was allocated.
        roots: The root node of each tree.
    """

    kind: str
    id: bytes
    clock: int
    roots: list[Node]


class Head(NamedTuple):
    """The main record of a Redis key: its value, expiry time (Unix ms; 0: never) and version.

    The version is empty while the change is not committed.
    """

    value: bytes | Collection
    expires_at_ms: int = 0
    version: bytes = b""


class Overflow(NamedTuple):
    """A reference to Pub/Sub messages that did not fit into a notification to other gateways.

    The messages are stored in separate records instead.

    Attributes:
        gateway: The id of the gateway that published the messages.
        id: The random id in the keys of those records.
        parts: The number of those records.
    """

    gateway: bytes
    id: bytes
    parts: int


class Notification(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A record that tells other Redis gateways about a commit.

    It lists the Pub/Sub messages that the commit published, and the keys that now have items for
    blocked commands such as BRPOP. It is written atomically with the commit, and the other gateways
    watch the prefix of its key.
    """

    origin: bytes | Overflow
    """The id of the writing gateway, alone or with a reference (`notifications`)."""
    messages: list[tuple[bytes, bytes]]
    """Channel and text of each published message."""
    filled: list[bytes]
    """Keys that now have an item for a blocked command, such as BRPOP."""

    @property
    def gateway(self) -> bytes:
        """The id of the gateway that wrote this notification."""
        return self.origin.gateway if isinstance(self.origin, Overflow) else self.origin


PageId = tuple[bytes, int]
"""The id of a collection and the number of a page."""

encode = msgspec.msgpack.Encoder().encode
NOTHING: Final = msgspec.Raw(encode(None))
"""The value of a record that only has to exist."""

decode_head = msgspec.msgpack.Decoder(bytes | Collection).decode
decode_node = msgspec.msgpack.Decoder(tuple[int, Node]).decode
decode_fields = msgspec.msgpack.Decoder(list[bytes]).decode


def page_suffix(page: PageId) -> bytes:
    """Return the store key of a B+ tree page, without the partition's prefix.

    The keys of one collection's pages are adjacent in key order.
    """
    return PAGE + page[0] + page[1].to_bytes(6, "big")


def partition_of(name: bytes) -> int:
    """Return the partition number of a Redis key, computed like a hash slot of Redis Cluster.

    Only a database that is spread over all nodes has more than one partition. If the key contains a
    hash tag in braces, only that tag is hashed, so these two keys share a partition:

    >>> partition_of(b"{cart:7}total") == partition_of(b"cart:7") == 9_546
    True
    """
    start = name.find(b"{")
    if start >= 0:
        end = name.find(b"}", start + 1)
        if end > start + 1:
            name = name[start + 1 : end]
    return crc_hqx(name, 0) % SPREAD_PARTITIONS


def tag_of(database: int, partition: int | None = None) -> bytes:
    """Return the prefix of the keys that store one partition (shard) of a Redis database.

    `partition` is None for a database that is not partitioned, and so is stored in a single slot.

    >>> tag_of(0), tag_of(1, 10)
    (b'{redis:0}', b'{redis:1:000a}')
    """
    if partition is None:
        return b"{redis:%d}" % database
    return b"{redis:%d:%04x}" % (database, partition)


def main_tag_of(database: int, *, spread: bool) -> bytes:
    """Return the prefix of the keys that store the main partition of a Redis database."""
    return tag_of(database, 0 if spread else None)


def prefix_of(database: int, *, spread: bool) -> bytes:
    """Return the prefix of all records of a Redis database.

    >>> prefix_of(1, spread=False), prefix_of(1, spread=True)
    (b'{redis:1}', b'{redis:1:')
    """
    return b"{redis:%d:" % database if spread else tag_of(database)


def heads_prefix(database: int, *, spread: bool) -> bytes:
    """Return the longest prefix that all heads of a database share.

    In a spread database, all other records have it too (see `is_head`).
    """
    prefix = prefix_of(database, spread=spread)
    return prefix if spread else prefix + HEAD


def is_head(key: str | bytes) -> bool:
    """Return whether the key of a database's record is that of a head."""
    raw = key.encode() if isinstance(key, str) else key
    return raw.partition(b"}")[2].startswith(HEAD)


def redis_pages_beside(prefix: bytes) -> bytes | None:
    """If ``prefix`` selects only the heads of Redis keys, return the prefix of their pages."""
    head = re.match(_TAG + HEAD, prefix)
    return head[1] + PAGE if head else None


def is_within_redis_pages(prefix: bytes) -> bool:
    """Return whether ``prefix`` selects only pages of Redis collections, without their heads."""
    return re.match(_TAG + PAGE, prefix) is not None
