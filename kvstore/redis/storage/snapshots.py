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
    """Tells `repair` what to do if it has too many keys to reread in one atomic read.

    To get a consistent snapshot, `repair` atomically rereads the keys that were recently written
    ("new") and the keys that were absent. If there are over `SLICE_RECORDS` such keys:

    - With `NEW_AND_ABSENT`, the repair fails.
    - With `NEW`, only the new keys are reread atomically, and the absent keys are checked
      afterwards. This is weaker: it misses a key that was created and deleted again in between.
    """

    NEW_AND_ABSENT = auto()
    NEW = auto()
    """The last resort for a token that cannot take the lock, with more absent keys than a slice
    holds. It misses a key that was created and deleted again between two reads."""


def is_snapshot(records: Collection[Record | None], newest_before: bytes, *, direct: bool) -> bool:
    """Return whether `records` are known to be a consistent snapshot, without reading them again.

    A node reads the keys of a request in batches ("slices"), and can commit writes between two
    slices. So several records count as a snapshot only in one of these cases:

    - The request was `direct`, and the records fit into its first slice.
    - All the records exist, and their versions show that none was written during the request.

    Args:
        records: The results for the first keys of one read request, or for all of its keys. None
            stands for an absent key.
        newest_before: A version that the records' slot had reached before the request was sent.
            A record that is written during the request gets a higher version.
        direct: Whether the request went straight to the slot's primary node. A node that forwards
            requests can merge them, and then it is unknown where a slice begins.
    """
    if len(records) <= 1 or (direct and _fit_one_slice(records)):
        return True
    return not any(_may_be_changing(record, newest_before) for record in records)


async def repair(
    store: Store, records: Records, newest_before: bytes, kind: Repair
) -> Records | None:
    """Turn the results of a read that overlapped with writes into a consistent snapshot.

    First reread, in one atomic read, the keys that are likely to be changing: those that were
    absent or recently written. Then reread the other keys. If they are unchanged, they had the same
    values during the atomic read, so the snapshot is complete. If some have changed, add them to
    the atomic read and try again, up to `REPAIRS_MAX` attempts in total.

    Args:
        store: The client of the cluster.
        records: The results of the original read, by key; None for an absent key.
        newest_before: A version that the records' slot had reached before the original read. A
            record with a higher version counts as recently written.
        kind: What to do if the keys do not fit into one atomic read. `Repair.NEW_AND_ABSENT` gives
            up. `Repair.NEW` rereads the absent keys with the other keys instead, and so can miss
            a key that was created and deleted again.

    Returns:
        The snapshot, with every key of `records`. None if no snapshot could be read.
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
    """Return whether each store key in `versions` still has the version that was read earlier.

    The version `ABSENT` means that the key must not exist.

    Many keys need several requests, which are sent one after the other. True then means that all
    keys had their versions at the time of the first request. This holds because versions never
    repeat: a key that is unchanged at a later request was also unchanged at the first. The
    exception is an absent key beyond the first request, which might have existed in between.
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
