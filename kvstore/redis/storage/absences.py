"""Lets ``WATCH`` notice that an absent key was created and deleted again.

The version of a key's head stands for all of its changes, but an absent key has no version. So a
client that watches an absent key stores an *absence record* for it, and watches that version. Each
batch that creates a key deletes the key's absence record, whether there is one or not.

A batch that creates hundreds of keys deletes the absence record `ALL` instead, so a client depends
on both records. An absence record expires after ten minutes, and a later ``EXEC`` is refused.
"""

from typing import TYPE_CHECKING, Final

from kvstore.cluster.operations import ABSENT, Check, Delete, Put
from kvstore.common.redis_keys import ABSENCE, ALL, HEAD, NOTHING, Watched

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from kvstore.redis.storage.store import Store
    from kvstore.redis.storage.transaction import Transaction

ABSENCE_MS: Final = 600_000

CREATED_KEYS_MAX: Final = 256
"""A batch that creates more keys than this deletes only the absence record `ALL`."""


async def watch(store: Store, tag: bytes, names: Sequence[bytes]) -> list[Watched] | None:
    """Return the current version of each key, for the Redis command WATCH.

    An absent key has no version, so a marker record is stored for it, and the marker's version is
    used. Return None if a concurrent write prevented storing the markers.

    Args:
        store: The cluster.
        tag: The prefix that is added to these Redis keys in the store.
        names: The Redis keys.
    """
    records = await store.read([tag + HEAD + name for name in names])
    absent = {name for name, head in zip(names, records, strict=True) if head is None}
    versions = await read(store, tag, {*absent, ALL} if absent else ())
    new = [name for name, version in versions.items() if not version]
    if new:
        await store.clock.refresh(tag)
        ttl_ms = store.clock.ttl_field(ABSENCE_MS)
        version = await store.commit(
            [
                *[Put(tag + ABSENCE + name, NOTHING, ttl_ms=ttl_ms, expect=ABSENT) for name in new],
                *[Check(tag + HEAD + name, ABSENT) for name in absent],
            ]
        )
        if version is None:
            return None
        versions |= dict.fromkeys(new, version)
    return [
        (versions[name], versions[ALL]) if head is None else head.version
        for name, head in zip(names, records, strict=True)
    ]


async def read(store: Store, tag: bytes, names: Iterable[bytes]) -> dict[bytes, bytes]:
    """Return the versions of the markers that WATCH stores for absent keys, by key name.

    The version is `ABSENT` if a key has no such marker (absence record).
    """
    names = [*names]
    records = await store.read([tag + ABSENCE + name for name in names]) if names else []
    return {
        name: ABSENT if record is None else record.version
        for name, record in zip(names, records, strict=True)
    }


def writes_of(tx: Transaction, versions: Mapping[bytes, bytes], tag: bytes) -> list[Delete | Check]:
    """Return the operations to add to the commit of `tx` so that WATCH works on absent keys.

    An absent key has no version, so WATCH stores a marker record and watches that instead. The
    operations have two effects:

    - If `tx` creates a key, they delete its marker, so that clients that watch it see a change.
    - If the client of `tx` has watched an absent key, they fail the commit if its marker changed.

    Args:
        tx: The transaction.
        versions: The read set of `tx`, with the version of each key.
        tag: The prefix of the store keys under which the markers are stored.
    """
    created = [
        name for name, head in tx.heads.items() if head is not None and not versions.get(name)
    ]
    if not created and not tx.absences:
        return []
    expected = {name: tx.cache.absences[name] for name in tx.absences}
    deletes = [
        Delete(tag + ABSENCE + name, expected.pop(name, None))
        for name in (created if len(created) <= CREATED_KEYS_MAX else [ALL])
    ]
    return [*deletes, *[Check(tag + ABSENCE + name, one) for name, one in expected.items()]]
