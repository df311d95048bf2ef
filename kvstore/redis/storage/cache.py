"""The page cache of a partition: heads and pages as this gateway last read or wrote them.

Nothing invalidates a cached head when another gateway writes the key. Instead, each batch has a
condition for every key in its read set. A cached page is never wrong, because references name pages
by a digest of their content.
"""

from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from kvstore.cluster.old_forms import expiry_as_ttl
from kvstore.cluster.operations import ABSENT, Check, Delete, Put
from kvstore.common.redis_keys import (
    ABSENCE,
    HEAD,
    OWNER,
    Collection,
    Head,
    decode_head,
    decode_node,
    encode,
    page_suffix,
)
from kvstore.redis.storage import absences, snapshots

if TYPE_CHECKING:
    from collections.abc import Iterable

    from kvstore.cluster.records import Record
    from kvstore.common.redis_keys import Node, PageId
    from kvstore.redis.storage.missing import Missing
    from kvstore.redis.storage.snapshots import Repair
    from kvstore.redis.storage.store import Store, Write
    from kvstore.redis.storage.transaction import CacheView, Transaction

CACHED_RECORDS_MAX: Final = 8_192
"""Limit on the cached heads of a partition, and on its cached pages. Each has about 4 KiB."""

CACHED_VALUE_BYTES_MAX: Final = 8_192
"""Longer strings and items are not cached."""


class Fetch(NamedTuple):
    """The result of one read request to the cluster: the version of each Redis key that it read."""

    versions: dict[bytes, bytes]
    """By key name; `ABSENT` for an absent key."""
    is_snapshot: bool
    """Whether all versions are known to have been current at one point in time."""


class PageCache:
    """The gateway's cache of the keys and B+ tree pages of one partition (Redis database shard).

    Args:
        store: The client of the cluster.
        tag: The key prefix of the partition's records.
    """

    def __init__(self, store: Store, tag: bytes) -> None:
        self._store = store
        self._tag = tag
        self.heads: Final[dict[bytes, Head | None]] = {}
        self.pages: Final[dict[PageId, tuple[int, Node]]] = {}
        self._newest_version = ABSENT
        """A version that the partition is known to have reached."""

    async def read(
        self, cache: CacheView, missing: Missing, *, repair: Repair | None = None
    ) -> Fetch:
        """Load missing records from the store into `cache`; return the Redis keys' versions.

        The result is not necessarily a consistent snapshot, because other clients can write while
        the keys are being read. Its field `is_snapshot` says whether it is known to be one.

        Args:
            cache: The caller's view of the cache, which receives the records.
            missing: The records to read.
            repair: If not None, reread keys when necessary, to try to get a snapshot. The value is
                passed on to `snapshots.repair`.
        """
        for prefix in missing.prefixes:
            keys = await self._store.keys(self._tag + HEAD + prefix)
            cache.listings[prefix] = [key[len(self._tag + HEAD) :] for key in keys]
        fetch = await self._read_records(cache, missing, repair=repair)
        if missing.absences:
            cache.absences.update(await absences.read(self._store, self._tag, missing.absences))
        return fetch

    async def validate(self, cache: CacheView, names: Iterable[bytes]) -> bool:
        """Return whether the cached versions of the keys `names` are still current in the store.

        The result is also False if a key that was absent when a client ran WATCH on it
        (`cache.absences`) has been created since.
        """
        versions = {self._tag + HEAD + name: version_of(cache.heads[name]) for name in names}
        # WATCH stores an absence record for a key that does not exist, and creating the key deletes
        # that record.
        for name, version in cache.absences.items():
            versions[self._tag + ABSENCE + name] = version
        return await snapshots.validate(self._store, versions)

    async def _read_records(
        self, cache: CacheView, missing: Missing, *, repair: Repair | None
    ) -> Fetch:
        names = list(missing.names)
        pages = list(missing.pages)
        head_keys = [self._tag + HEAD + name for name in names]
        # One request reads both heads and pages. The heads come first, because a snapshot has only
        # the first keys of a large request.
        keys = head_keys + [self._tag + page_suffix(page) for page in pages]
        if not keys:
            return Fetch({}, is_snapshot=True)

        newest_before = self._newest_version
        records, snapshot_count = await self._store.read_snapshot(keys)
        heads = records[: len(names)]
        is_snapshot = len(heads) <= snapshot_count or snapshots.are_older(heads, newest_before)
        if not is_snapshot:
            seen = [record.version for record in heads if record is not None]
            self._newest_version = max([self._newest_version, *seen])
            if repair is not None:
                by_key = dict(zip(head_keys, heads, strict=True))
                repaired = await snapshots.repair(self._store, by_key, newest_before, repair)
                if repaired is not None:
                    heads = [repaired[key] for key in head_keys]
                    is_snapshot = True

        versions = {}
        for name, record in zip(names, heads, strict=True):
            cache.heads[name] = head_of(record)
            versions[name] = ABSENT if record is None else record.version
        cache.fresh.update(names)
        for page, record in zip(pages, records[len(names) :], strict=True):
            stored = None if record is None else decode_node(record.value)
            keep_page(self.pages, page, stored)
            if stored is not None:
                revision, node = stored
                cache.held[page, revision] = node
        forget_oldest(self.pages, CACHED_RECORDS_MAX)
        return Fetch(versions, is_snapshot)

    def learn(self, tx: Transaction, version: bytes) -> list[bytes]:
        """Update the cache with the writes of `tx`, which was committed with version `version`.

        Return the ids of the Redis collections (such as lists or hashes) that `tx` deleted or
        replaced. The caller must remove their B+ tree pages from the store.
        """
        self._newest_version = version
        garbage = []
        for name, head in tx.heads.items():
            old = self.heads.get(name)
            if old is not None and type(old.value) is Collection and old.value.id:
                stays = head is not None and getattr(head.value, "id", b"") == old.value.id
                if not stays and old.value.id not in tx.owners:
                    garbage.append(old.value.id)
        for name, head in tx.heads.items():
            self.heads[name] = None if head is None else head._replace(version=version)
        for page, node in tx.pages.items():
            keep_page(self.pages, page, node)
        return garbage

    def trim(self, tx: Transaction) -> None:
        """Limit the cache's size after the transaction `tx`.

        This evicts the large string values that `tx` has read or written, and the oldest records
        if there are more than `CACHED_RECORDS_MAX`.
        """
        heads = self.heads
        for name in (*tx.read_set, *tx.heads):
            head = heads.get(name)
            if head and type(head.value) is bytes and len(head.value) > CACHED_VALUE_BYTES_MAX:
                del heads[name]
        forget_oldest(heads, CACHED_RECORDS_MAX)
        forget_oldest(self.pages, CACHED_RECORDS_MAX)


def keep_page(
    pages: dict[PageId, tuple[int, Node]], page: PageId, stored: tuple[int, Node] | None
) -> None:
    """Put a B+ tree page into the cache `pages`, as its newest entry.

    `page` is the page's id, and `stored` is its revision and content, or None if the page was
    deleted. A deleted page is removed from the cache instead, and so is one that is larger than
    `CACHED_VALUE_BYTES_MAX`.
    """
    pages.pop(page, None)
    if stored is not None and stored[1].long_bytes <= CACHED_VALUE_BYTES_MAX:
        pages[page] = stored


def forget_oldest(records: dict[Any, Any], most: int) -> None:
    """Evict the oldest entries of the cache `records` if it has more than `most` entries.

    This evicts ``most // 16`` more entries than necessary, so that evictions are rare. Each is
    slow, because a dict takes long to find its first key after deletions.
    """
    if len(records) > most:
        for key in [*islice(records, len(records) - most + most // 16)]:
            del records[key]


def batch_of(tx: Transaction, versions: dict[bytes, bytes], tag: bytes) -> list[Write]:
    """Return the atomic batch that commits a Redis transaction if its read set is unchanged.

    Args:
        tx: The transaction, with its writes.
        versions: The read set: the version of each Redis key that the transaction has read.
        tag: The prefix of all store keys of the partition (group of Redis keys) that `tx` runs in.
    """
    writes: list[Write] = []
    for name, head in tx.heads.items():
        expect = versions.get(name)
        if head is None:
            writes.append(Delete(tag + HEAD + name, expect))
        else:
            value = msgspec.Raw(encode(head.value))
            ttl_ms = expiry_as_ttl(head.expires_at_ms)
            writes.append(Put(tag + HEAD + name, value, ttl_ms=ttl_ms, expect=expect))
    for name, version in versions.items():
        if name not in tx.heads:
            writes.append(Check(tag + HEAD + name, version))
    for page, node in tx.pages.items():
        key = tag + page_suffix(page)
        writes.append(Delete(key) if node is None else Put(key, msgspec.Raw(encode(node))))
    for collection, owner in tx.owners.items():
        key = tag + OWNER + collection
        writes.append(Delete(key) if owner is None else Put(key, msgspec.Raw(encode(owner))))
    return writes


def head_of(record: Record | None) -> Head | None:
    """Decode the stored head of a key. None stands for an absent key."""
    if record is None:
        return None
    return Head(decode_head(record.value), record.expires_at_ms, record.version)


def version_of(head: Head | None) -> bytes:
    """Return a key's version for use in a write condition: `ABSENT` if it does not exist."""
    return ABSENT if head is None else head.version
