"""Joint reads: read-only commands of a spread database that share their requests to the nodes.

A pipeline's commands take effect in order. If a client writes ``data`` and then ``ready``, a
pipeline that gets ``ready`` and then ``data`` must not see only the second write. Gets in different
slots run in any order, so several commands share a request only if the nodes confirm that none of
their keys was written meanwhile. That is three round trips for any number of commands.

A joint read is only a shortcut. If it fails or is slow, the commands run one after the other, and
each gets its own result or error. So an outage of one slot fails no command on another.

Writes have no such shortcut. Only a two-phase commit could keep their order across slots, and its
locks would extend the outage of one slot to keys in the others.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final

from kvstore.cluster.records import Record
from kvstore.common.redis_keys import (
    HEAD,
    Collection,
    decode_node,
    page_suffix,
    partition_of,
    tag_of,
)
from kvstore.errors import KVError
from kvstore.redis.execution.attempts import EXACT_REQUESTS_MAX
from kvstore.redis.execution.database import Database
from kvstore.redis.storage.cache import head_of
from kvstore.redis.storage.missing import Missing
from kvstore.redis.storage.transaction import CacheView, Transaction

type Commands = Callable[[Transaction], list[Any]]

JOINT_KEYS_MAX: Final = 256
"""Limit on the keys of the commands that are read jointly, whose values are in memory at once."""

SHORTCUT_S_MAX: Final = 1.0
"""How long pipelined commands wait for a step of their joint read."""


async def read_in_order(database: Database, run: Commands, names: list[bytes]) -> list[Any] | None:
    """Run read-only commands on a snapshot. Return their replies; None if they must run separately.

    Args:
        database: A spread database.
        run: The commands.
        names: The keys in the commands' arguments.

    Raises:
        Unavailable: the gateway does not know the nodes' time.
    """
    tags = _tags_of(database, names)
    await database.store.clock.refresh(tags[names[0]])
    with suppress(KVError):
        heads = await database.store.read_unchanged(_head_keys(tags), SHORTCUT_S_MAX)
        if heads is not None:
            return await _run(database, run, tags, heads, SHORTCUT_S_MAX)
    return None


async def read_in_any_order(
    database: Database, run: Commands, names: list[bytes]
) -> list[Any] | None:
    """Like `read_in_order`, in one round trip, for a command such as MGET that needs no snapshot.

    Raises:
        KVError: a key could not be read.
    """
    tags = _tags_of(database, names)
    await database.store.clock.refresh(tags[names[0]])
    heads = await database.store.read_across_slots(_head_keys(tags), timeout_s=None)
    return await _run(database, run, tags, heads, timeout_s=None)


def _tags_of(database: Database, names: Iterable[bytes]) -> dict[bytes, bytes]:
    return {name: tag_of(database.number, partition_of(name)) for name in names}


def _head_keys(tags: dict[bytes, bytes]) -> list[bytes]:
    return [tag + HEAD + name for name, tag in tags.items()]


async def _run(
    database: Database,
    run: Commands,
    tags: dict[bytes, bytes],
    heads: list[Record | None],
    timeout_s: float | None,
) -> list[Any] | None:
    """Run commands on these heads and their pages. Return None if a page has been replaced."""
    store = database.store
    cache = CacheView(
        dict(zip(tags, map(head_of, heads), strict=True)), {}, cursors=database.cursors
    )
    cache.fresh.update(tags)
    for _ in range(EXACT_REQUESTS_MAX):
        try:
            return Transaction(cache, store.clock.now_ms()).execute(run)
        except Missing as missing:
            pages = missing.pages
        tag_by_id = {
            head.value.id: tags[name]
            for name, head in cache.heads.items()
            if head is not None and type(head.value) is Collection
        }
        keys = [tag_by_id[page[0]] + page_suffix(page) for page in pages]
        for page, record in zip(pages, await store.read_across_slots(keys, timeout_s), strict=True):
            if record is not None:
                revision, node = decode_node(record.value)
                cache.held[page, revision] = node
        if not pages.items() <= cache.held.keys():
            break
    return None
