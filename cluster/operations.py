"""The operations that a slot carries out, and their results.

There is one frozen record for each meaning, in two closed unions: `Operation` goes in, `Result`
comes out. The client library, the wire and the slot's state machine use the same records, so
nothing is translated on the way. Conditions (``expect``) are part of the operation because the
primary checks them against its newest state (rule 1):

==============  ==============================================
``None``        no condition
``ABSENT``      the key must not exist
``PRESENT``     the key must exist, at any version
20 bytes        the key must exist at exactly this version
==============  ==============================================

Values travel as `msgspec.Raw`: MessagePack inside the frame's MessagePack. The frame's decoder
checks that they are well-formed. Only `Incr` decodes them.

Nodes of the first release do not know the fields `Incr.ttl_ms` and `Touch.expect`, nor
`KEEP_TTL_MS`. They would ignore such a field and carry out another operation than the client wants.
So an operation that uses such a field also has a value that these nodes refuse: see `incr_with_ttl`
and `touch_if`. The same holds for range scans, which release 0.4 does not know: see `scan_within`.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING, Annotated

import msgspec

from kvstore.cluster.limits import REQUEST_OPERATIONS_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable

ABSENT = b""
PRESENT = b"*"

KEEP_TTL_MS = -1
"""In `Put.ttl_ms`: a key that exists keeps its time to live."""

_BY_IS_IN_AMOUNT = 1 << 63


class Put(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """Store a value. ``ttl_ms`` is its time to live, 0 for ever, or `KEEP_TTL_MS`.

    A number below `KEEP_TTL_MS` is a point in time: the value expires at the Unix time ``-ttl_ms``,
    in milliseconds. Nodes of the first release refuse such a number.

    If ``asks`` is set, the answer says whether the key existed, which costs the primary a read.
    """

    key: bytes
    value: msgspec.Raw
    content_type: str = ""
    ttl_ms: int = 0
    expect: bytes | None = None
    asks: bool = False


class PutManifest(Put, frozen=True, array_like=True, tag=8, gc=False):
    """Store the manifest of a large value, in a batch with its upload record."""


class Delete(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """Remove a key. Deleting an absent key is no error; `Deleted.existed` tells the difference."""

    key: bytes
    expect: bytes | None = None


class Incr(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """Add to a 64-bit signed integer; an absent key counts as 0.

    A counter that this creates gets the time to live ``ttl_ms`` (0: it does not expire). To learn
    the number to add, read `step`: with a time to live it is in ``amount``, otherwise in ``by``.
    """

    key: bytes
    by: int
    ttl_ms: int = 0
    amount: int = 0

    @property
    def step(self) -> int:
        """The number to add."""
        return self.amount if self.ttl_ms else self.by


def incr_with_ttl(key: bytes, by: int, ttl_ms: int) -> Incr:
    """Build an `Incr` operation. If it creates the counter, the counter expires after ``ttl_ms``.

    Nodes of the first release do not support this time to live. So if ``ttl_ms`` is not 0, the
    operation is encoded in a form that those nodes reject.
    """
    return Incr(key, _BY_IS_IN_AMOUNT, ttl_ms, by) if ttl_ms else Incr(key, by)


class Touch(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """Give an existing key a new time to live (0: it no longer expires), and keep its value.

    Read `lifetime_ms`, not ``ttl_ms``, which is negative if there is a condition.
    """

    key: bytes
    ttl_ms: int
    expect: bytes | None = None

    @property
    def lifetime_ms(self) -> int:
        """The new time to live."""
        return self.ttl_ms if self.expect is None else -1 - self.ttl_ms


def touch_if(key: bytes, ttl_ms: int, expect: bytes | None) -> Touch:
    """Build a `Touch` operation, which sets a key's time to live if the key matches ``expect``.

    If ``expect`` is None, there is no condition. Nodes of the first release do not support the
    condition, so a conditional operation has a negative time to live, which those nodes reject.
    """
    return Touch(key, ttl_ms) if expect is None else Touch(key, -1 - ttl_ms, expect)


class Check(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """In a batch: write nothing, but refuse the batch unless this key meets the condition.

    So a batch can depend on keys that it only read. Earlier releases refuse such a batch.
    """

    key: bytes
    expect: bytes


class Atomic(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """Write several keys as one operation: all of them or none.

    The keys are in one slot, unless the batch says ``across_slots`` (rule 22). Releases up to 0.5
    ignore that field, and refuse keys of several slots.
    """

    writes: Annotated[
        list[Put | PutManifest | Delete | Check], msgspec.Meta(max_length=REQUEST_OPERATIONS_MAX)
    ]
    across_slots: bool = False


def transaction_bytes(writes: Iterable[Put | Delete | Check]) -> int:
    """Return the size of a batch, as `limits.TRANSACTION_BYTES_MAX` counts it."""
    size = 0
    for write in writes:
        size += len(write.key)
        if isinstance(write, Put):
            size += len(write.value) + len(write.content_type.encode())
    return size


class Get(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """Read one key. With ``eventual`` any replica may answer, possibly with an old value.

    A non-zero ``turn_ms`` announces that the caller will write the key within this time. The answer
    then waits for the caller's turn to update the key. Nodes of earlier releases answer at once.
    """

    key: bytes
    eventual: bool = False
    turn_ms: int = 0


class Scan(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """Read a page of a slot's keys with this prefix, in order, after the key ``after`` (rule 6).

    With ``heads`` the records of the page are cut off (`records.HEAD_BYTES_MAX`): they tell the
    type and size of a value, but not its content.

    With ``slots``, two bytes for each, this is a *search*: a node that leads all of them says which
    have no key with the prefix (`Page`). It stops looking after ``limit`` slots that have one.

    With ``unconfirmed`` the primary answers without asking other members, which saves a round trip.
    The page may then be old, or show writes that never commit.

    With ``start``, ``stop`` or ``reverse`` this is a *range*: only ``start <= key < stop``, where
    an empty bound is none. With ``reverse`` the highest key comes first, and the page continues
    below ``after``. Read `keys_max`, not ``limit``, which is negative for a range.

    Nodes of earlier releases ignore the fields that they do not know, and give a page of ``slot``.
    """

    slot: int
    prefix: bytes
    after: bytes
    limit: int
    values: bool
    heads: bool = False
    slots: bytes = b""
    unconfirmed: bool = False
    start: bytes = b""
    stop: bytes = b""
    reverse: bool = False

    @property
    def keys_max(self) -> int:
        """The maximum number of keys in the page."""
        return -self.limit if self.start or self.stop or self.reverse else self.limit

    def bounds(self) -> tuple[bytes, bytes]:
        """Return the key range still to be scanned as (inclusive start, exclusive stop).

        An empty stop means that there is no upper bound.
        """
        begin = max(self.prefix, self.start)
        if not self.after:
            return begin, self.stop
        if self.reverse:
            return begin, min(self.after, self.stop or self.after)
        return max(begin, self.after + b"\0"), self.stop


def scan_within(scan: Scan, start: bytes, stop: bytes, reverse: bool) -> Scan:
    """Return ``scan`` restricted to a key range, and in descending order if ``reverse`` is set.

    If a range or ``reverse`` is given, the scan's ``limit`` field is made negative, so that nodes
    of earlier releases reject the scan instead of ignoring these options.
    """
    if not (start or stop or reverse):
        return scan
    limit = -scan.keys_max
    return msgspec.structs.replace(scan, limit=limit, start=start, stop=stop, reverse=reverse)


Write = Put | Delete | Incr | Touch | Atomic
Operation = Put | Delete | Incr | Touch | Atomic | Get | Scan

READS = frozenset((Get, Scan))
"""Operations that change nothing."""


def first_key(op: Write | Get) -> bytes:
    """Return the key of an operation, or the first key of an atomic batch."""
    return op.writes[0].key if isinstance(op, Atomic) else op.key


class Done(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """A put, touch or atomic batch is committed under this version.

    ``existed`` is set only if `Put.asks` was set.
    """

    version: bytes
    existed: bool | None = None


class Deleted(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """A delete is committed; ``existed`` says whether there was a record."""

    version: bytes
    existed: bool


class Number(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """An increment is committed; ``value`` is the new number."""

    version: bytes
    value: int


class Found(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """The record of a key as it is stored (`cluster.records`)."""

    record: bytes


class Absent(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """The key does not exist. A node that cannot read answers `Failed` instead, never this."""


_ABSENT = Absent()


def results_of(records: Iterable[bytes | None]) -> list[Result]:
    """Convert records to the results of gets: `Found`, or `Absent` for None."""
    return [_ABSENT if record is None else Found(record) for record in records]


class Page(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """One page of a scan: keys of a slot in order, with their records if requested.

    ``more`` is set if further keys follow.

    A page may be empty and still say ``more``. Then the caller repeats the request with the same
    ``after`` (`replication.scan`).

    The answer to a search has no keys. ``of_all`` is set if none of `Scan.slots` has a key with the
    prefix. Otherwise ``empty`` lists the slots that have no such key.
    """

    keys: list[bytes]
    records: list[bytes]
    more: bool
    of_all: bool = False
    empty: bytes = b""


class Conflict(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False, omit_defaults=True):
    """The condition was not met; ``current`` is the present version, empty if the key is absent.

    For an `Atomic`, ``key`` is the first key whose condition failed. Nodes up to 0.5 leave it out.
    """

    current: bytes
    key: bytes = b""


class Code(IntEnum):
    """Why an operation failed, grouped by what the caller can do about it."""

    BAD_REQUEST = 1
    """The request is invalid; repeating it does not help."""
    TOO_LARGE = 2
    """The value or the frame exceeds its limit."""
    UNAVAILABLE = 3
    """The slot has no quorum or no primary. Nothing was written; try again."""
    OVERLOADED = 4
    """Refused before any work was done; try again after ``retry_after_ms``."""
    DEADLINE = 5
    """The caller's deadline passed before anything was done."""
    UNKNOWN = 6
    """The write may have happened, or may happen later (rule 4). A retry with the same id settles
    it."""
    WRONG_TYPE = 7
    """An increment of a value that is not an integer, or a result that does not fit into 64
    bits."""
    CORRUPT = 8
    """The stored record is damaged and no undamaged copy is known (rule 18). Nothing was
    written."""
    FORBIDDEN = 9
    """The caller lacks permission. Only nodes with authentication return this code."""


class Failed(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """The operation was not carried out. With every code but UNKNOWN nothing was written.

    ``detail`` is for people. ``reason`` is for programs: a stable word that tells failures with the
    same code apart, as `kvstore.AuthError.reason` does. It is text, so that a new word breaks no
    older reader. Releases before 0.6 ignore it, and drop it when they forward a result.
    """

    code: Code
    detail: str
    retry_after_ms: int = 0
    reason: str = ""


LOCKED = "locked"
"""A `Failed.reason`: a transaction or a paused read holds a key of the call (rules 23 and 29)."""
PARTICIPANT = "participant"
"""A `Failed.reason`: a participant slot of a batch across slots cannot take part (rule 22)."""
EARLIER_RELEASE = "earlier_release"
"""A `Failed.reason`: a node of the cluster does not know transactions across slots (rule 31)."""
ENABLING = "enabling"
"""A `Failed.reason`: the cluster is still enabling transactions across slots (rule 31)."""

NO_MEMBER = Failed(
    Code.UNAVAILABLE,
    "this node is not a member of the cluster any more; ask another node",
    retry_after_ms=200,
)
"""The answer of a node that has left. Clients compare with it, so it must not change."""


def forbidden(detail: str) -> Failed:
    """Return the failure for a caller who is known, but lacks the right for an operation.

    Gateways before release 0.6 recognize a forbidden read by the words "may not" in ``detail``.
    """
    return Failed(Code.FORBIDDEN, detail, reason="forbidden")


class Stale(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """The write was not executed, because the key log cannot rule out that it is a duplicate.

    The write's ``seen``, the slot position that the client last saw, is too old. Only a first
    attempt gets this result (rule 5).

    If the caller has sent nothing else under this id, it starts again with a new id and with
    ``position`` as ``seen``.
    """

    position: bytes


Result = Done | Deleted | Number | Found | Absent | Page | Conflict | Failed | Stale
