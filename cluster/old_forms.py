"""The indirect forms of messages that release 0.13 sends and expects.

They once made older nodes refuse an option that they would have ignored. Each has a plain form
now, and a change of form takes three releases, because each works with the one before it:

- 0.14 sends the old forms, and accepts both.
- 0.15 sends the plain forms, and deletes the functions that build the old ones.
- 0.16 drops the old forms, and with them this module.

=================================  ==================================  ===========================
meaning                            old form                            plain form
=================================  ==================================  ===========================
a touch with a condition           ``ttl_ms`` is -1 minus the time     the time
an increment with a time to live   ``by`` is 2**63, then ``amount``    ``by``
an increment in a batch            a `Put` with `ADDABLE`              an `Incr`
a put with an expiry time          ``ttl_ms`` is that time, negated    `Put.expires_at_ms`
a scan with bounds, or in reverse  ``limit`` is negated                ``limit``
a merge                            the same, always with a bound       `Scan.merges`
a batch with ranges                it ends with `RANGES_MARK`          no mark
a range that has changed           a `Conflict` with that mark         `Conflict.changed_range`
a stamp that a node does not know  the same, without an index          `Conflict.has_unknown_stamp`
the cause of a failure             the text of `Failed.detail`         `Failed.reason`
=================================  ==================================  ===========================

The properties `Touch.lifetime_ms`, `Incr.step`, `Put.absolute_expiry_ms`, `Scan.keys_max` and
`Scan.is_merge` read both forms too, and go with this module.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from kvstore.cluster.operations import (
    ANSWER_FULL,
    BACKLOG,
    BACKLOG_TIMEOUT,
    BY_IS_IN_AMOUNT,
    KEEP_TTL_MS,
    LARGE_BATCH,
    NOT_A_MEMBER,
    QUEUE_FULL,
    READ_IN_PART,
    Atomic,
    Check,
    Conflict,
    Failed,
    Incr,
    Put,
    Scan,
    Touch,
    Validation,
)

ADDABLE: Final = b"+"
"""The condition of a put that stands for an increment."""

RANGES_MARK: Final = b"ranges"
"""The condition of the last item in a batch with ranges."""

UNKNOWN_STAMP: Final = Conflict(RANGES_MARK)
"""The result of a batch with a stamp that a node does not know. Positions can still validate it."""

# Release 0.13 compares whole failures, or the start of their text. So until 0.15, the failures with
# these texts must not change in any field that 0.13 knows.
NO_MEMBER_TEXT: Final = "this node is not a member of the cluster any more; ask another node"
NO_ROOM_TEXT: Final = "the answer is full; ask for less at once"
PARTLY_READ_TEXT: Final = (
    "the time ran out after a part of the request; its primary may be busy or have a slow disk"
)
LARGE_BATCH_TEXT: Final = "a large batch has priority"
TOO_MANY_TRANSACTIONS: Final = (
    "the cluster has more transactions than it can commit in this time: run fewer at once, "
    "allow a longer timeout, or use put_many for writes that need not be atomic"
)
NODE_OVERLOADED: Final = "this node is overloaded"

_REASON_OF_TEXT: Final = {
    NO_MEMBER_TEXT: NOT_A_MEMBER,
    NO_ROOM_TEXT: ANSWER_FULL,
    PARTLY_READ_TEXT: READ_IN_PART,
    LARGE_BATCH_TEXT: LARGE_BATCH,
    TOO_MANY_TRANSACTIONS: BACKLOG,
    f"{TOO_MANY_TRANSACTIONS}; nothing was written": BACKLOG_TIMEOUT,
}


def touch_if(key: bytes, ttl_ms: int, expect: bytes | None) -> Touch:
    """Build a `Touch`, with a condition unless ``expect`` is None."""
    return Touch(key, ttl_ms) if expect is None else Touch(key, -1 - ttl_ms, expect)


def incr_with_ttl(key: bytes, by: int, ttl_ms: int) -> Incr:
    """Build an `Incr`. If it creates the counter, the counter expires after ``ttl_ms``."""
    return Incr(key, BY_IS_IN_AMOUNT, ttl_ms, by) if ttl_ms else Incr(key, by)


def incr_as_put(op: Incr) -> Put:
    """Encode an increment for an `Atomic` batch (rule 34 of `protocol.md`)."""
    return Put(op.key, msgspec.Raw(msgspec.msgpack.encode(op.by)), expect=ADDABLE)


def incr_in(op: Put) -> Incr | None:
    """Return the increment that `incr_as_put` has encoded as ``op``; None for any other put."""
    if op.expect != ADDABLE or type(op) is not Put or op.has_options:
        return None
    try:
        return Incr(op.key, msgspec.msgpack.decode(op.value, type=int))
    except msgspec.DecodeError:
        return None


def expiry_as_ttl(unix_ms: int) -> int:
    """Return the `Put.ttl_ms` with which a key expires at this Unix time, or never for 0."""
    return min(-unix_ms, KEEP_TTL_MS - 1) if unix_ms else 0


def scan_within(scan: Scan, start: bytes, stop: bytes, reverse: bool) -> Scan:
    """Return ``scan`` restricted to a key range, and in descending order if ``reverse`` is set."""
    if not (start or stop or reverse):
        return scan
    limit = -scan.keys_max
    return msgspec.structs.replace(scan, limit=limit, start=start, stop=stop, reverse=reverse)


def with_ranges(batch: Atomic, ranges: Iterable[Validation]) -> Atomic:
    """Return a batch that commits only if ``ranges`` are unchanged."""
    mark = Check(batch.writes[0].key, RANGES_MARK)
    return Atomic([*batch.writes, mark], batch.across_slots, tuple(ranges))


def without_ranges(batch: Atomic) -> Atomic:
    """Return a batch without its ranges, and without their mark if it has one."""
    if not batch.ranges:
        return batch
    has_mark = batch.writes and batch.writes[-1] == Check(batch.writes[0].key, RANGES_MARK)
    return Atomic(batch.writes[:-1] if has_mark else batch.writes, batch.across_slots)


def range_conflict(index: int) -> Conflict:
    """Return the result of a batch whose range ``ranges[index]`` has changed. It names no key."""
    return Conflict(RANGES_MARK + bytes([index]))


def plain_conflict(conflict: Conflict) -> Conflict:
    """Return a conflict in its plain form."""
    if conflict == UNKNOWN_STAMP:
        return Conflict(b"", has_unknown_stamp=True)
    if conflict.current[:-1] == RANGES_MARK:
        return Conflict(b"", changed_range=conflict.current[-1])
    return conflict


def reason_in(result: object) -> str:
    """Return the `Failed.reason` of a result's plain form; "" if it is no failure."""
    if type(result) is not Failed:
        return ""
    if not result.reason and result.detail.startswith(NODE_OVERLOADED):
        return QUEUE_FULL
    return _REASON_OF_TEXT.get(result.detail, result.reason)
