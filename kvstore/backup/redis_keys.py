"""What a restore must know about the records of Redis databases (`common.redis_keys`).

A large collection has a head under its name, and pages under an id. ``RENAME`` moves the head and
keeps the pages. If a restore brought back the old name, two keys would share these pages, and a
change of one would destroy the other. The collection's owner record has its current name.

An expired collection leaves its pages until a gateway collects them. They may be newer than the
backup's head, which cannot be read with them. So a restore removes these pages first.

A backup that was taken during a large write has that write's draft. If the write has committed
since, the draft must not return: a gateway would remove the pages that it names.
"""

from typing import NamedTuple

from msgspec import DecodeError, msgpack

from kvstore.client import Client
from kvstore.cluster.records import decode_record, is_manifest
from kvstore.common.redis_keys import (
    DATABASE_PREFIX,
    DRAFT,
    HEAD,
    LAYOUT,
    OWNER,
    PAGE,
    RECORD_KEY,
    SHOWS_LAYOUT,
    SINGLE,
    SPREAD,
    Collection,
    decode_head,
    main_tag_of,
)


class Layout(NamedTuple):
    """The number of a Redis database, and whether it is spread over all nodes."""

    number: int
    spread: bool

    @property
    def other(self) -> Layout:
        """The same database in the other layout."""
        return Layout(self.number, not self.spread)

    @property
    def records(self) -> list[bytes]:
        """The keys with which a gateway records this layout."""
        name = LAYOUT + (SPREAD if self.spread else SINGLE)
        return [main_tag_of(self.number, spread=spread) + name for spread in (False, True)]


class Detached(NamedTuple):
    """A collection that has pages in the cluster, but no longer under its name in the backup."""

    old_name: bytes
    owner_key: bytes
    owner_version: str
    pages_prefix: bytes
    is_renamed: bool
    """False if the collection was deleted or has expired, and its pages are not yet removed."""


def database_of(key: bytes) -> bytes | None:
    """Return the prefix of the Redis database that ``key`` belongs to, if any.

    >>> database_of(b"{redis:0}kcart"), database_of(b"{redis:1:000a}kcart")
    (b'{redis:0}', b'{redis:1:')
    """
    found = DATABASE_PREFIX.match(key)
    return found[0] if found else None


def layout_of(key: bytes) -> Layout | None:
    """Return the layout that a key gives its database, if it is a head or a layout record.

    >>> layout_of(b"{redis:1:00ff}kcart"), layout_of(b"{redis:1:0000}fsingle")
    (Layout(number=1, spread=True), Layout(number=1, spread=False))
    """
    found = SHOWS_LAYOUT.match(key)
    if found is None:
        return None
    number, partition, recorded = found.groups()
    return Layout(int(number), recorded == SPREAD if recorded else bool(partition))


def within_partition(prefix: bytes) -> bytes:
    """Return what follows the tag, if a prefix selects only some records of a Redis partition.

    >>> within_partition(b"{redis:0}kcart"), within_partition(b"{redis:0}")
    (b'kcart', b'')
    """
    parts = RECORD_KEY.fullmatch(prefix)
    return parts[2] + parts[3] if parts else b""


def is_part_of_collection(key: bytes, record: bytes) -> bool:
    """Return whether a record is the head, owner, draft or page of a collection with pages."""
    parts = RECORD_KEY.fullmatch(key)
    if parts is None:
        return False
    if parts[2] == HEAD:
        return not is_manifest(record) and bool(_pages_id(decode_record(record).value))
    return parts[2] in (OWNER, DRAFT, PAGE)


def is_committed_draft(client: Client, key: bytes, value: bytes) -> bool:
    """Look up whether a backup's key and value are the draft of collections that exist now."""
    parts = RECORD_KEY.fullmatch(key)
    if parts is None or parts[2] != DRAFT:
        return False
    try:
        ids = msgpack.decode(value, type=list[bytes])
    except DecodeError:  # not written by a gateway
        return False
    return bool(client.get_many([parts[1] + OWNER + one for one in ids]))


def find_detached(client: Client, key: bytes, value: bytes) -> Detached | None:
    """Look up whether a backup's key and value are the head of a `Detached` collection.

    This takes one or two reads for the head of a collection with pages, and none for other keys.
    """
    parts = RECORD_KEY.fullmatch(key)
    if parts is None or parts[2] != HEAD or not (pages_id := _pages_id(value)):
        return None
    tag, _, name = parts.groups()
    owner_key = tag + OWNER + pages_id
    owner = client.get_entry(owner_key)
    if owner is None:
        return None
    head = client.get(tag + HEAD + owner.value)
    exists = isinstance(head, list) and Collection(*head).id == pages_id
    if exists and owner.value == name:
        return None
    return Detached(name, owner_key, owner.version, tag + PAGE + pages_id, is_renamed=exists)


def _pages_id(value: bytes) -> bytes:
    try:
        head = decode_head(value)
    except DecodeError:  # not written by a gateway
        return b""
    return head.id if isinstance(head, Collection) else b""
