"""Consistent snapshots of several records of one partition.

A request is not a snapshot by itself. A node serves a large request in slices, and commits writes
between them. There are three ways to know that records were all current at one point in time, from
cheap to expensive:

1. `is_snapshot`: one slice has read them all, or none is newer than a version that was seen before.
2. `repair`: the records that may be changing are read again in one slice, and the others are found
   unchanged afterwards. Versions never repeat, so the others were current during that slice too.
3. `validate`: the store accepts a batch of conditions on all of them.

All three need only the right to read, and delay no writer.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from kvstore.cluster.limits import ATOMIC_WRITES_MAX, FRAME_BYTES_MAX
from kvstore.cluster.operations import ABSENT, Check

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from kvstore.cluster.records import Record
    from kvstore.redis.storage.store import Store

    Records = dict[bytes, Record | None]

SLICE_RECORDS: Final = 400
SLICE_BYTES: Final = 262_144
"""Size of a slice: nodes of every release read this much without a write in between."""

OVERHEAD_BYTES: Final = 64
"""Upper bound on the encoding overhead of one record or one condition."""

REPAIRS_MAX: Final = 3


class Repair(Enum):
    """Which records `repair` rereads in one atomic read, to get a consistent snapshot.

    Both members select the recently written records and the keys that were absent. They differ if
    these are more than one atomic read can hold (`SLICE_RECORDS`): with `NEW_AND_ABSENT` the repair
    fails, whereas `NEW` leaves out the absent keys.
    """

    NEW_AND_ABSENT = auto()
    NEW = auto()
    """The last resort for a token that cannot take the lock, with more absent keys than a slice
    holds. It misses a key that was created and deleted again between two reads."""


def is_snapshot(records: Collection[Record | None], newest_before: bytes, *, direct: bool) -> bool:
    """Return whether `records` are known to be a consistent snapshot, without reading them again.

    A node reads the keys of a request in batches ("slices"), and can commit writes between two
    slices. So several records are known to be a snapshot in two cases:

    - All of them were read in the first slice.
    - All of them exist, and none is newer than `newest_before`.

    Args:
        records: The results of one read request, or its first results; None for an absent key.
        newest_before: A version that the records' slot had reached before the request was sent.
            Versions grow within a slot, so a record with this version or an older one was not
            written during the request.
        direct: Whether the request went straight to the primary (`Store.primary_of`). If not, the
            slice boundaries are unknown, because a forwarding node can merge several requests.
    """
    if len(records) <= 1 or (direct and _fit_one_slice(records)):
        return True
    return not any(_may_be_changing(record, newest_before) for record in records)


async def repair(
    store: Store, records: Records, newest_before: bytes, kind: Repair
) -> Records | None:
    """Turn `records` into a consistent snapshot by rereading those that might have changed.

    The records that might have changed are read again atomically. Then the others are checked to be
    unchanged.

    Args:
        store: The client of the cluster.
        records: The result of a first read, by key; None for an absent key.
        newest_before: A version that the records' slot had reached before that read. A record might
            have changed if it is absent, or newer than this version.
        kind: What to do if there are too many records for one atomic read. `Repair.NEW` leaves out
            the absent keys, and `Repair.NEW_AND_ABSENT` gives up.

    Returns:
        The snapshot. None on failure, for example if a node cannot read so many records atomically.
    """
    changing = {key for key, record in records.items() if _may_be_changing(record, newest_before)}
    if kind is Repair.NEW and len(changing) > SLICE_RECORDS:
        changing = {key for key in changing if records[key] is not None}
    for _ in range(REPAIRS_MAX):
        if not _fit_one_slice([records[key] for key in changing]):
            return None
        first_key = next(iter(records))
        primary = store.primary_of(first_key)
        latest = await _read(store, changing)
        direct = primary is not None and primary == store.primary_of(first_key)
        if not (direct and _fit_one_slice(latest.values())):
            return None
        others = await _read(store, records.keys() - changing)
        changed = {key for key, record in others.items() if record != records[key]}
        if not changed:
            return latest | others
        changing |= changed
    return None


async def validate(store: Store, versions: Mapping[bytes, bytes]) -> bool:
    """Return whether each store key in `versions` still has the given version.

    The version `ABSENT` means that the key must not exist. If the keys do not fit into one request,
    several are sent in turn. True then means that the versions were current when the first one ran.
    """
    # Absent keys go first: a later batch would not notice a key that was created and deleted again
    # since the first batch.
    keys = sorted(versions, key=lambda key: versions[key] != ABSENT)
    condition_bytes = max(map(len, keys)) + OVERHEAD_BYTES
    batch_keys = min(ATOMIC_WRITES_MAX, FRAME_BYTES_MAX * 3 // 4 // condition_bytes)
    for at in range(0, len(keys), batch_keys):
        batch = keys[at : at + batch_keys]
        if await store.commit([Check(key, versions[key]) for key in batch]) is None:
            return False
    return True


def _fit_one_slice(records: Collection[Record | None]) -> bool:
    if len(records) > SLICE_RECORDS:
        return False
    size = sum([len(record.value) + OVERHEAD_BYTES for record in records if record is not None])
    return size < SLICE_BYTES


def _may_be_changing(record: Record | None, newest_before: bytes) -> bool:
    return record is None or record.version > newest_before


async def _read(store: Store, keys: Collection[bytes]) -> Records:
    ordered = list(keys)
    return dict(zip(ordered, await store.read(ordered), strict=True)) if ordered else {}
