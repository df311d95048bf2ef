"""Consistent snapshots of several records of one partition.

There are four ways to know that records were all current at one moment, from cheap to expensive:

1. The node says so (`Store.read_snapshot`). It reads only a limited number of records at once.
2. `are_older`: no record is newer than a version that was seen before the request.
3. `repair`: the records that may be changing are read again as a snapshot, and the others are found
   unchanged afterwards. Versions never repeat, so the others were current at that moment too.
4. `validate`: the store accepts a batch of conditions on all of them.

All four need only the right to read, and delay no writer.
"""

from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from kvstore.cluster.limits import (
    ATOMIC_WRITES_MAX,
    FRAME_BYTES_MAX,
    SNAPSHOT_BYTES_MAX,
    SNAPSHOT_KEYS_MAX,
)
from kvstore.cluster.operations import ABSENT, Check

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from kvstore.cluster.records import Record
    from kvstore.redis.storage.store import Store

type Records = dict[bytes, Record | None]

OVERHEAD_BYTES: Final = 64
"""Upper bound on the encoding overhead of one condition."""

REPAIRS_MAX: Final = 3


class Repair(Enum):
    """Selects which keys the function `repair` rereads atomically to get a consistent snapshot.

    "New" keys are those that were written recently. "Absent" keys are those that did not exist.
    """

    NEW_AND_ABSENT = auto()
    """Reread both kinds of keys atomically, or give up if they do not fit into one atomic read."""
    NEW = auto()
    """Reread new and absent keys atomically, unless they exceed `SNAPSHOT_KEYS_MAX`.

    In that case, check the absent keys in a separate read. That can miss a key that is created and
    deleted again between the reads. So this is the last resort, for a client whose access token
    does not permit locking the partition.
    """


def are_older(records: Collection[Record | None], newest_before: bytes) -> bool:
    """Return whether all `records` were written before their request, and so form a snapshot.

    Args:
        records: The results of the request. None stands for an absent key, which has no version,
            and so might have been deleted during the request.
        newest_before: A version that the records' slot had reached before the request was sent.
    """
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
    if kind is Repair.NEW and len(changing) > SNAPSHOT_KEYS_MAX:
        changing = {key for key in changing if records[key] is not None}
    for _ in range(REPAIRS_MAX):
        latest = await _reread_at_once(store, {key: records[key] for key in changing})
        if latest is None:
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


def _may_be_changing(record: Record | None, newest_before: bytes) -> bool:
    return record is None or record.version > newest_before


async def _reread_at_once(store: Store, records: Records) -> Records | None:
    """Read these records again at one moment; None if they are too large, or the node does not."""
    if not records:
        return {}
    sizes = {key: 0 if record is None else len(record.value) for key, record in records.items()}
    keys = sorted(sizes, key=sizes.__getitem__)  # the last record may exceed the limit
    if (
        len(keys) > SNAPSHOT_KEYS_MAX
        or sum([sizes[key] for key in keys[:-1]]) >= SNAPSHOT_BYTES_MAX
    ):
        return None
    latest, snapshot_count = await store.read_snapshot(keys)
    return dict(zip(keys, latest, strict=True)) if snapshot_count == len(keys) else None


async def _read(store: Store, keys: Collection[bytes]) -> Records:
    ordered = list(keys)
    return dict(zip(ordered, await store.read(ordered), strict=True)) if ordered else {}
