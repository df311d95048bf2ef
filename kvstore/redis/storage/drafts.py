"""Stores collections that are too long for one batch: their pages first, then the key.

The pages of a new collection are invisible until a head refers to them. So they need not be in the
batch that makes the change, and a string of 64 MiB can be stored atomically, like a short one.

A gateway may die in between. A *draft* record therefore names the collections while their pages are
stored. The batch with the head deletes the draft, on condition that it has not changed. A gateway
that removes the pages changes the draft first: then no batch can refer to them any more, however
late it arrives, and no page can be added. So nothing depends on clocks, and both gateways may work
at the same moment.
"""

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from kvstore.cluster.operations import ABSENT, Check, Delete, Put
from kvstore.common.redis_keys import DRAFT, PAGE, encode
from kvstore.redis.storage.store import Store, Write
from kvstore.values.codec import unpack_value

PART_BYTES: Final = 4 * 1_048_576
"""Limit on one batch of pages, so that other clients of the node never wait long."""

PART_PAGES: Final = 1_000


def draft_of(tag: bytes, collections: set[bytes]) -> bytes:
    """Return the store key of the record that marks new Redis collections as not yet committed.

    Args:
        tag: The key prefix under which the collections are stored.
        collections: The ids of the collections, such as lists or hashes, that one commit creates.
    """
    # Collection ids are unique, so one of them is enough to identify the commit.
    return tag + DRAFT + min(collections)


async def store_pages(
    store: Store, tag: bytes, writes: list[Write], collections: set[bytes]
) -> list[Write] | None:
    """Write the bulk of an oversized batch in advance, so that the rest can commit atomically.

    The bulk is the B+ tree pages of the Redis collections that the batch creates. A *draft* record
    marks these pages as uncommitted. The caller then commits the returned writes, one of which
    deletes the draft record.

    Args:
        store: The cluster.
        tag: The prefix of all keys that store this partition of the Redis database.
        writes: The whole batch, including the pages.
        collections: The ids of the collections that the batch creates.

    Returns:
        The rest of the batch; None if another gateway has aborted the write meanwhile.
    """
    draft = draft_of(tag, collections)
    ids = msgspec.Raw(encode(sorted(collections)))
    version = await store.commit([Put(draft, ids, expect=ABSENT)])
    prefixes = tuple(tag + PAGE + one for one in collections)
    for part in _parts(one for one in writes if one.key.startswith(prefixes)):
        if version is None or await store.commit([Check(draft, version), *part]) is None:
            return None
    return [Delete(draft, version), *[one for one in writes if not one.key.startswith(prefixes)]]


def _parts(pages: Iterable[Write]) -> Iterator[list[Write]]:
    part: list[Write] = []
    size = 0
    for page in pages:
        length = len(page.value) if isinstance(page, Put) else 0
        if part and (size + length > PART_BYTES or len(part) == PART_PAGES):
            yield part
            part = []
            size = 0
        part.append(page)
        size += length
    if part:
        yield part


async def claim(store: Store, draft: bytes) -> list[bytes]:
    """Abort an unfinished large write, and return the ids of the Redis collections it created.

    ``draft`` is the key of the record that marks the write as uncommitted. Afterwards the write can
    never commit, so the data of those collections can be deleted. Return an empty list if the write
    has already committed, or if another gateway aborts it at the same time.
    """
    (record,) = await store.read([draft])
    if record is None:
        return []
    claimed = await store.commit([Put(draft, msgspec.Raw(record.value), expect=record.version)])
    ids: list[bytes] = unpack_value(record.value)
    return ids if claimed is not None else []
