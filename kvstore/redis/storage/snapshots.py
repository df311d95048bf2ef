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
    """Selects which keys the function `repair` rereads atomically to get a consistent snapshot.

    "New" keys are those that were written recently. "Absent" keys are those that did not exist.
    """

    NEW_AND_ABSENT = auto()
    """Reread both kinds of keys atomically, or give up if they do not fit into one atomic read."""
    NEW = auto()
    """Reread new and absent keys atomically, unless there are more than `SLICE_RECORDS` of them.

    In that case, check the absent keys in a separate read. That can miss a key that is created and
    deleted again between the reads. So this is the last resort, for a client whose access token
    does not permit locking the partition.
    """


def is_snapshot(records: Collection[Record | None], newest_before: bytes, *, direct: bool) -> bool:
    """Return whether `records` are known to be a consistent snapshot, without reading them again.

    Args:
        records: The first results of one read request, or all of them; None for an absent key.
        newest_before: A version that the records' slot had reached before the request was sent.
            A record with this version or an older one was written before the request.
        direct: Whether the request went straight to the slot's primary node. If so, the records
            are known to have been read atomically, unless they are too many or too large.
    """
    # A node reads the first slice of a request without a write in between. But a node that forwards
    # requests can merge them, and then it is unknown where a slice begins.
    if len(records) <= 1 or (direct and _fit_one_slice(records)):
        return True
    # A record that was written during the request has a version above `newest_before`. An absent
    # key has no version, so it might have been deleted during the request.
    return not any(_may_be_changing(record, newest_before) for record in records)


async def repair(
    store: Store, records: Records, newest_before: bytes, kind: Repair
) -> Records | None:
    """Reread the keys of a non-atomic read, to get a consistent snapshot of them.

    Args:
        store: The client of the cluster.
        records: The results of the original read, by key; None for an absent key.
        newest_before: The newest version that was known in the keys' slot before the original read.
            Keys with a higher version are likely to change again, so they are reread atomically.
        kind: What to do if those keys and the absent keys are too many for one atomic read.
            `Repair.NEW_AND_ABSENT` gives up. `Repair.NEW` rereads the absent keys separately, so it
            can miss a key that is created and deleted again during this call.

    Returns:
        The snapshot, with every key of `records`. None if no snapshot could be read, for example
        because too many keys are changing.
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
        # If the remaining keys are unchanged, they had the same values during the atomic read
        # above, so the snapshot is complete. Any that changed join the next atomic read.
        others = await _read(store, records.keys() - changing)
        changed = {key for key, record in others.items() if record != records[key]}
        if not changed:
            return latest | others
        changing |= changed
    return None


async def validate(store: Store, versions: Mapping[bytes, bytes]) -> bool:
    """Return whether each store key in `versions` still has the version that was read earlier.

    The version `ABSENT` means that the key must not exist.

    True means that all keys had these versions at the same moment, with one exception. If there are
    too many absent keys to check in one request, the check can miss a key that is created and
    deleted again during this call.
    """
    # Many keys need several batches. Versions never repeat, so a key that is unchanged at a later
    # batch was also unchanged at the first. That does not hold for an absent key, which might have
    # been created and deleted again. So absent keys go first.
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
