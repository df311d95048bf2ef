"""Builds atomic batches, for ``batch``, the commit of a transaction and HTTP.

A batch is always sent to the slot of its first key. If its keys are in several slots, that must be
the lowest one, which coordinates the commit (rule 22 of `protocol.md`), and smaller limits apply.
"""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from kvstore.client.runs import REQUEST_BYTES_SOFT_MAX, operation_bytes
from kvstore.cluster.limits import ATOMIC_WRITES_MAX, TRANSACTION_BYTES_MAX, TRANSACTION_KEYS_MAX
from kvstore.cluster.operations import (
    Atomic,
    Check,
    Delete,
    Done,
    Incr,
    Put,
    PutManifest,
    transaction_bytes,
)
from kvstore.cluster.placement.slots import slots_of
from kvstore.cluster.records import VERSION_OF_NONE
from kvstore.errors import BadRequest, ValueTooLarge
from kvstore.values.codec import version_to_text


def atomic(writes: Iterable[Put | Delete], conditions: Mapping[bytes, bytes], what: str) -> Atomic:
    """Build an atomic batch from writes and the expected version of each key.

    A condition on a key that is not written becomes a `Check`. `what` names the call in errors.

    Raises:
        BadRequest: the batch is too large even for one slot.
    """
    left = dict(conditions)
    parts: list[Put | PutManifest | Delete | Incr | Check] = [
        replace(write, expect=left.pop(write.key)) if write.key in left else write
        for write in writes
    ]
    parts += [Check(key, expect) for key, expect in left.items()]
    if len(parts) > ATOMIC_WRITES_MAX:
        raise BadRequest(f"a {what} can have up to {ATOMIC_WRITES_MAX:,} keys, not {len(parts):,}")
    if (size := sum(map(operation_bytes, parts))) > REQUEST_BYTES_SOFT_MAX:
        raise ValueTooLarge(
            f"the {what} has {size:,} bytes, the limit is {REQUEST_BYTES_SOFT_MAX:,}: split it"
        )
    return Atomic(parts)


def routed(batch: Atomic, slot_count: int, what: str) -> Atomic:
    """Return an atomic batch in the form in which it is sent to a node.

    A batch within one slot is returned unchanged. A batch across slots uses a two-phase commit,
    which its lowest-numbered slot coordinates. So a write to that slot is moved to the front of the
    batch. ``what`` names the call in error messages.

    Raises:
        BadRequest: the batch spans several slots and exceeds the key or size limit of such batches.
    """
    slots = slots_of([write.key for write in batch.writes], slot_count)
    coordinating_slot = min(slots)
    if coordinating_slot == max(slots):
        return batch
    if len(slots) > TRANSACTION_KEYS_MAX:
        raise too_many_keys(what)
    check_size_across_tags(batch, what)
    writes = batch.writes.copy()
    writes.insert(0, writes.pop(slots.index(coordinating_slot)))
    return Atomic(writes, across_slots=True)


def check_size_across_tags(batch: Atomic, what: str) -> None:
    """Raise `ValueTooLarge` if a batch exceeds the size limit for cross-slot batches.

    `what` names the call in the error message.
    """
    if (size := transaction_bytes(batch.writes)) > TRANSACTION_BYTES_MAX:
        raise ValueTooLarge(
            f"the {what} has {size:,} bytes, and the limit across tags is "
            f"{TRANSACTION_BYTES_MAX:,}: split it, or give its keys one {{tag}}, which allows "
            f"{REQUEST_BYTES_SOFT_MAX:,} bytes"
        )


def too_many_keys(what: str) -> BadRequest:
    """Return the error for a cross-slot batch that has too many keys."""
    return BadRequest(
        f"a {what} across tags can have up to {TRANSACTION_KEYS_MAX:,} keys: split it, or give its"
        f" keys one {{tag}}, which allows {ATOMIC_WRITES_MAX:,}"
    )


def version_text(batch: Atomic, done: Done) -> str:
    """Return the version string to report to the caller of a committed batch.

    For a batch across slots, this is a placeholder version that no key ever has (rule 29 of
    `protocol.md`).
    """
    # Each slot numbers its versions independently, so the version from the slot that coordinated
    # the commit could wrongly match a later version of a key in another slot.
    return version_to_text(VERSION_OF_NONE if batch.across_slots else done.version)
