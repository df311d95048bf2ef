"""Describes requests for the metrics, for `kvstore top` and for the log of slow calls.

Labels are chosen once per request, not once per key: choosing, timing and counting take 0.7 µs, and
the cheapest request costs a node 35 µs. Looking for a failure among many results takes 0.013 µs for
each. Requests that an overloaded node refuses undecoded are counted among the refusals instead.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from kvstore.cluster.old_forms import reason_in, without_ranges
from kvstore.cluster.operations import (
    ANSWER_FULL,
    READ_IN_PART,
    Absent,
    Atomic,
    Check,
    Code,
    Conflict,
    Delete,
    Failed,
    Found,
    Get,
    Incr,
    Operation,
    Page,
    Put,
    Result,
    Scan,
    Stale,
    Touch,
)

type KeyOperation = Check | Delete | Get | Incr | Put | Scan | Touch

OPERATIONS: Final[Mapping[type, str]] = {
    Atomic: "atomic",
    Delete: "delete",
    Get: "get",
    Incr: "incr",
    Put: "put",
    Scan: "scan",
    Touch: "touch",
}
"""The metric label for a request with one operation, by type. Other requests are "batch"."""
_OUTCOMES: Final[Mapping[type, str]] = {Absent: "absent", Conflict: "conflict", Stale: "stale"}
_FAILURES: Final[Mapping[Code, str]] = {
    Code.BAD_REQUEST: "refused",
    Code.TOO_LARGE: "refused",
    Code.WRONG_TYPE: "refused",
    Code.UNAVAILABLE: "unavailable",
    Code.DEADLINE: "unavailable",
    Code.OVERLOADED: "overloaded",
    Code.UNKNOWN: "unknown",
    Code.CORRUPT: "error",
    Code.FORBIDDEN: "refused",
}
assert set(_FAILURES) == set(Code), "every failure of an operation is an outcome"
_CONTINUED: Final = (ANSWER_FULL, READ_IN_PART)
"""The reasons for the rest of a partly served read, which the client requests again."""


def outcome_of(results: Sequence[Result]) -> str:
    """Return the outcome label for a request's results.

    With several results, it is the label of the first failure, or "ok" if none failed.
    """
    if len(results) == 1 and type(results[0]) is not Failed:
        return _OUTCOMES.get(type(results[0]), "ok")
    if Failed not in map(type, results):
        return "ok"
    failures = (one for one in results if type(one) is Failed and reason_in(one) not in _CONTINUED)
    return next((_FAILURES[failure.code] for failure in failures), "ok")


def by_key(
    ops: Sequence[Operation], results: Sequence[Result]
) -> list[tuple[KeyOperation, Result]]:
    """Pair operations with their results; each key of an atomic batch gets the batch's result."""
    return [
        (part, result)
        for op, result in zip(ops, results, strict=True)
        for part in (without_ranges(op).writes if isinstance(op, Atomic) else [op])
    ]


def key_of(op: KeyOperation) -> bytes:
    """Return the key of an operation, or the prefix of a scan."""
    return op.prefix if isinstance(op, Scan) else op.key


def size_of(op: KeyOperation, result: Result) -> int:
    """Return the bytes of the keys, values and records in an operation and its result."""
    size = len(key_of(op))
    if isinstance(op, Put):
        size += len(op.value)
    elif type(result) is Found:
        size += len(result.record)
    elif type(result) is Page:
        size += sum(map(len, result.keys)) + sum(map(len, result.records))
    return size
