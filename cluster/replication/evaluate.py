"""Evaluates a write against the current state: the deterministic part of the state machine.

`evaluate` reads the newest state, including writes that are not committed yet, and returns the
changes and the answer. A failed condition has no changes. Only the primary evaluates operations;
replicas store the resulting records.
"""

from typing import Any, assert_never

import msgpack

from kvstore.cluster.large_values import is_hidden
from kvstore.cluster.limits import ATOMIC_WRITES_MAX
from kvstore.cluster.old_forms import ADDABLE, incr_in
from kvstore.cluster.operations import (
    ABSENT,
    KEEP_TTL_MS,
    PRESENT,
    Atomic,
    Check,
    Code,
    Conflict,
    Delete,
    Deleted,
    Done,
    Failed,
    Incr,
    Number,
    Put,
    PutManifest,
    Result,
    Touch,
    Write,
)
from kvstore.cluster.records import (
    MANIFEST_FORMAT,
    RECORD_FORMAT,
    RecordError,
    decode_record,
    encode_record,
    expires_at_ms,
    is_expired,
    is_manifest,
    record_version,
)
from kvstore.cluster.replication.changes import Change
from kvstore.cluster.replication.context import Context
from kvstore.cluster.replication.store import Damage, check_intact

Evaluation = tuple["list[Change] | None", Result]
"""The changes (None: nothing is written) and the answer."""

INTEGER_MIN = -(2**63)
INTEGER_MAX = 2**63 - 1


def evaluate(op: Write, version: bytes, prefix: bytes, ctx: Context) -> Evaluation:
    """Check the condition of the write ``op`` and compute its changes, without storing anything.

    Args:
        op: The write. It was validated when the request arrived.
        version: The version that the written records get (`records.pack_version`).
        prefix: The prefix of the slot's keys in the store.
        ctx: The node's shared state, with the store and the current time for expiry.

    Returns:
        The changes, or None if the write is refused, and the result for the client.
    """
    match op:
        case Put():
            return _put(op, version, prefix, ctx)
        case Delete():
            return _delete(op, version, prefix, ctx)
        case Incr():
            return _incr(op, version, prefix, ctx)
        case Touch():
            return _touch(op, version, prefix, ctx)
        case Atomic():
            return _atomic(op, version, prefix, ctx)
        case _:
            assert_never(op)


def needs_time(op: Write | Check) -> bool:
    """Return whether a write has a time to live that counts from the present (rule 50)."""
    match op:
        case Put():
            return op.ttl_ms > 0
        case Incr():
            return op.ttl_ms > 0
        case Touch():
            return op.lifetime_ms > 0
        case Atomic():
            return any(map(needs_time, op.writes))
        case _:
            return False


def _put(op: Put, version: bytes, prefix: bytes, ctx: Context) -> Evaluation:
    existed = None
    expires = op.expires_at_ms
    ttl_ms = op.ttl_ms
    if op.expect is not None or ttl_ms == KEEP_TTL_MS:
        if op.expect == ADDABLE and (incr := incr_in(op)):
            return _incr_if_addable(incr, version, prefix, ctx)
        old = live_record(prefix, op.key, ctx)
        if op.expect is not None and not meets(op.expect, old):
            return None, conflict(old)
        existed = old is not None if op.asks else None
        if ttl_ms == KEEP_TTL_MS and old is not None:
            expires = expires_at_ms(old)
    elif op.asks:
        try:
            existed = live_record(prefix, op.key, ctx) is not None
        except Damage:
            existed = True  # a damaged record may be overwritten
    if ttl_ms > 0:
        expires = ctx.ttl_start_ms + ttl_ms
    elif ttl_ms < KEEP_TTL_MS:
        expires = op.absolute_expiry_ms
    kind = MANIFEST_FORMAT if type(op) is PutManifest else RECORD_FORMAT
    record = encode_record(version, op.value, op.content_type, expires, kind)
    return [(op.key, record)], Done(version, existed)


def _delete(op: Delete, version: bytes, prefix: bytes, ctx: Context) -> Evaluation:
    if op.expect is None and is_hidden(op.key):  # a part of a large value: `existed` is not used
        return [(op.key, None)], Deleted(version, existed=True)
    try:
        old = live_record(prefix, op.key, ctx)
    except Damage:
        if op.expect is not None:
            raise
        return [(op.key, None)], Deleted(version, existed=True)  # a damaged record may be deleted
    if op.expect is not None and not meets(op.expect, old):
        return None, conflict(old)
    if old is None and ctx.store.read(prefix + op.key) is None:
        return [], Deleted(version, existed=False)  # watchers get no event without a change
    return [(op.key, None)], Deleted(version, old is not None)


def _delete_if_expired(key: bytes, live: bytes | None, prefix: bytes, ctx: Context) -> list[Change]:
    """Return a change that deletes ``key`` if its record is still stored but has expired.

    Call this after checking a condition on the key, because the check treats an expired key as
    absent. Without the delete, a later primary with a slower clock could see the key again.
    ``live`` is the key's record, or None if the key is absent or has expired.

    See rule 7 of `protocol.md`.
    """
    has_expired = live is None and ctx.store.read(prefix + key) is not None
    return [(key, None)] if has_expired else []  # R7


def _incr(op: Incr, version: bytes, prefix: bytes, ctx: Context) -> Evaluation:
    old = live_record(prefix, op.key, ctx)
    number: Any = 0
    expires = ctx.ttl_start_ms + op.ttl_ms if op.ttl_ms else 0
    if old is not None:
        try:
            record = decode_record(old)
            number = msgpack.unpackb(record.value)
            expires = record.expires_at_ms
        except (RecordError, ValueError) as error:
            return None, Failed(Code.WRONG_TYPE, f"the stored value cannot be read: {error}")
    if type(number) is not int:
        kind = type(number).__name__
        return None, Failed(Code.WRONG_TYPE, f"the stored value is of type {kind}, not an integer")
    number += op.step
    if not INTEGER_MIN <= number <= INTEGER_MAX:
        return None, Failed(
            Code.WRONG_TYPE, f"the sum {number} is outside the range of 64-bit integers"
        )
    changed = encode_record(version, msgpack.packb(number), "", expires)
    return [(op.key, changed)], Number(version, number)


def _incr_if_addable(op: Incr, version: bytes, prefix: bytes, ctx: Context) -> Evaluation:
    """Evaluate the increment of a batch, for which a wrong value is a failed condition (R34)."""
    changes, _ = _incr(op, version, prefix, ctx)
    if changes is None:
        return None, conflict(live_record(prefix, op.key, ctx))
    return changes, Done(version)


def _touch(op: Touch, version: bytes, prefix: bytes, ctx: Context) -> Evaluation:
    old = live_record(prefix, op.key, ctx)
    if old is None or (op.expect is not None and not meets(op.expect, old)):
        return None, conflict(old)
    kind = MANIFEST_FORMAT if is_manifest(old) else RECORD_FORMAT
    try:
        record = decode_record(old, kind)
    except RecordError as error:
        return None, Failed(Code.WRONG_TYPE, f"the stored record cannot be read: {error}")
    expires = ctx.ttl_start_ms + op.lifetime_ms if op.lifetime_ms else 0
    changed = encode_record(version, record.value, record.content_type, expires, kind)
    return [(op.key, changed)], Done(version)


def _atomic(op: Atomic, version: bytes, prefix: bytes, ctx: Context) -> Evaluation:
    """Compute the changes and the result of an atomic batch, without writing anything.

    All conditions are checked against the state before the batch. A key may occur only once.
    """
    assert len(op.writes) <= ATOMIC_WRITES_MAX
    changes: list[Change] = []
    for write in op.writes:
        if isinstance(write, Check):
            old = live_record(prefix, write.key, ctx)
            if not meets(write.expect, old):
                return None, Conflict(conflict(old).current, write.key)
            changes += _delete_if_expired(write.key, old, prefix, ctx)
            continue
        if type(write) is Incr:
            changed, result = _incr_if_addable(write, version, prefix, ctx)
        else:
            changed, result = evaluate(write, version, prefix, ctx)
        if isinstance(result, Conflict):
            return None, Conflict(result.current, write.key)
        if changed is None:
            return None, result
        changes += changed
    return changes, Done(version)


def live_record(prefix: bytes, key: bytes, ctx: Context) -> bytes | None:
    """Return the stored record of ``key``; None if the key is absent or has expired.

    ``prefix`` is the prefix of the slot's keys in the store. See rule 7 of `protocol.md`.

    Raises:
        Damage: the record fails its checksum (rule 18 of `protocol.md`).
    """
    record = ctx.store.read(prefix + key)
    if record is None:
        return None
    check_intact(key, record)
    return None if is_expired(record, ctx.unix_ms) else record


def expired_keys(op: Write, prefix: bytes, ctx: Context) -> list[bytes]:
    """Return the keys of the operation whose records are stored but have expired.

    See rule 7 of `protocol.md`.
    """
    keys = [write.key for write in op.writes] if isinstance(op, Atomic) else [op.key]
    records = [(key, ctx.store.read(prefix + key)) for key in keys]
    return [key for key, record in records if record and is_expired(record, ctx.unix_ms)]


def meets(expect: bytes, old: bytes | None) -> bool:
    """Return whether the record ``old`` (None if absent) satisfies the condition of a write.

    ``expect`` is `ABSENT`, `PRESENT`, or the version that the record must have.
    """
    if expect == ABSENT:
        return old is None
    if expect == PRESENT:
        return old is not None
    return old is not None and record_version(old) == expect


def conflict(old: bytes | None) -> Conflict:
    """Return the result of a write whose condition failed; ``old`` is the key's record, or None."""
    return Conflict(b"" if old is None else record_version(old))
