"""Garbage collection: finds and removes the pages of collections that no longer exist.

Deleting a key deletes only its head, so it takes the same time for any length. The deleting gateway
then removes the pages. That does not cover keys that expire, that are overwritten without being
read, or whose gateway dies. So each gateway also *sweeps* the owner records, about once an hour: a
collection is garbage if its owner has another head, or none.

A key may be renamed during the sweep. `RENAME` changes the owner record in the same batch, so the
collection is garbage only if that record is unchanged after the head was read.

A draft (`kvstore.redis.storage.drafts`) is garbage as soon as any gateway claims it.

Restoring a backup brings back pages that a collection has dropped since. No change refers to a
dropped page again, so the sweep also compares the pages of a collection with its B+ trees. During a
restore a head may be older than its pages, so a page is removed only if two consecutive sweeps have
found it unused.
"""

import asyncio
import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from kvstore.client.lowlevel import text_key
from kvstore.common.log import get_logger
from kvstore.common.redis_keys import DRAFT, OWNER, PAGE, Collection, PageId, page_suffix
from kvstore.errors import KVError
from kvstore.redis.errors import RedisError
from kvstore.redis.execution.partition import Partition
from kvstore.redis.storage import tree
from kvstore.redis.storage.containers import KINDS
from kvstore.redis.storage.removal import remove_draft, remove_pages
from kvstore.redis.storage.store import Store
from kvstore.redis.storage.transaction import Transaction
from kvstore.values.codec import unpack_value

log = get_logger(__name__)

SWEEP_S: Final = 3_600.0


class Sweeper:
    """The garbage collector of a Redis database: removes B+ tree pages that no Redis key uses.

    Args:
        store: The client of the cluster.
        prefixes: The key prefixes to scan for owner records and drafts. An owner record maps a
            collection's id to its Redis key. A draft marks a large write that is not committed yet.
        partition: A function that returns the partition (shard) that holds a Redis key.
    """

    def __init__(
        self, store: Store, prefixes: Sequence[bytes], partition: Callable[[bytes], Partition]
    ) -> None:
        self._store = store
        self._prefixes = prefixes
        self._partition = partition
        self._unused: set[bytes] = set()
        """Pages that the last sweep has not found in use."""

    async def keep_sweeping(self, soon: asyncio.Event) -> None:
        """Collect garbage periodically, and whenever the event `soon` is set.

        The intervals are random, so that gateways do not all collect at the same time.
        """
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(SWEEP_S * (0.5 + random.random())):
                    await soon.wait()
            soon.clear()
            try:
                await self.sweep()
            except (KVError, RedisError) as error:
                log.warning("cannot look for pages of deleted keys, will retry", error=str(error))

    async def sweep(self) -> None:
        """Run one garbage collection pass: delete the stored B+ tree pages that no Redis key uses.

        Large Redis collections are stored as such pages. The pass also removes what unfinished
        writes have left behind.
        """
        unused: set[bytes] = set()
        for prefix in self._prefixes:
            cursor: str | None = None
            while True:
                page = await self._store.client.scan_page(
                    text_key(prefix), limit=1_000, cursor=cursor, values=False
                )
                for key in page.keys:
                    raw = key.encode() if isinstance(key, str) else key
                    tag = raw[: raw.index(b"}") + 1]
                    kind = raw[len(tag) : len(tag) + 1]
                    # Each collection has an owner record, which names its Redis key. A draft record
                    # marks an unfinished write.
                    if kind == OWNER:
                        unused |= await self._unused_pages(tag, raw)
                    elif kind == DRAFT:
                        await remove_draft(self._store, tag, raw)
                cursor = page.cursor
                if cursor is None:
                    break
        await self._store.client.delete_many(unused & self._unused)
        self._unused = unused - self._unused

    async def _unused_pages(self, tag: bytes, owner_key: bytes) -> set[bytes]:
        """Return the store keys of the B+ tree pages that a Redis collection no longer uses.

        If the whole collection was deleted or replaced, delete its pages right away, and return an
        empty set.

        Args:
            tag: The key prefix of the partition (shard) that holds the collection.
            owner_key: The store key of the record that maps the collection's id to its Redis key.
        """
        collection = owner_key[len(tag) + 1 :]
        (owner,) = await self._store.read([owner_key])
        if owner is None:
            return set()
        name = unpack_value(owner.value)
        stored = await self._store.keys(tag + PAGE + collection)
        used = await self._partition(name).read(lambda tx: pages_of(tx, name, collection), [name])
        if used is not None:
            return {*stored} - {tag + page_suffix(page) for page in used}
        (again,) = await self._store.read([owner_key])
        if again is not None and again.version == owner.version:
            await remove_pages(self._store, tag, collection)
        return set()


def pages_of(tx: Transaction, name: bytes, collection: bytes) -> list[PageId] | None:
    """Return the ids of a Redis collection's B+ tree pages.

    `collection` is the collection's id, and `name` is its Redis key. Return None if that key no
    longer holds this collection.
    """
    head = tx.find(name)
    if head is None or type(head.value) is not Collection or head.value.id != collection:
        return None
    pages = KINDS[head.value.kind](tx, name)
    return [(collection, one) for root in pages.roots for one in tree.numbers(pages, root)]
