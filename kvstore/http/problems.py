"""Errors as `application/problem+json` (RFC 9457).

Each kind of problem has one row in `PROBLEMS`: a stable ``type`` (``/problems/<slug>``), the
status, a title that never changes, and whether it counts as a refused input. ``detail`` says what
happened this time. There are two more members: ``operation_id`` if the outcome of a write is
unknown (a retry with it as `Idempotency-Key` resolves the outcome), and ``current`` if a condition
was not met.

A handler raises `ProblemError`, and `app` turns it into the answer. 429 and 503 mean that this
request has written nothing. If a write is repeated under the ``operation_id`` of a 504, a refusal
is a 504 again, because the write may have happened. If a client uses its own `Idempotency-Key`,
this node cannot know about earlier attempts.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from math import ceil
from typing import Final

from kvstore.client.core import Outcome, Unsettled
from kvstore.cluster.operations import Code, Conflict, Failed
from kvstore.http.messages import Answer
from kvstore.values.codec import version_to_text

PROBLEM_TYPE: Final = "application/problem+json"


@dataclass(frozen=True, slots=True)
class Kind:
    """A type of HTTP error, with its short name (``slug``), status code and title.

    If ``refusal`` is true, errors of this type are counted in the metric of refused requests.
    """

    slug: str
    status: int
    title: str
    refusal: bool = True

    @property
    def uri(self) -> str:
        """The URI for the ``type`` member of the problem document. It never changes."""
        return f"/problems/{self.slug}"


PROBLEMS: Final[Mapping[str, Kind]] = {
    kind.slug: kind
    for kind in (
        Kind("bad-request", 400, "The request is invalid"),
        Kind("bad-http", 400, "This is not valid HTTP"),
        Kind("bad-key", 400, "The key is empty, too long or wrongly encoded"),
        Kind("bad-parameter", 400, "A query parameter is invalid"),
        Kind("bad-header", 400, "A header is invalid"),
        Kind("bad-cursor", 400, "The cursor does not belong to this listing"),
        Kind("bad-token", 400, "The token does not belong to this watch"),
        Kind("bad-value", 400, "The body is not a value that can be stored"),
        Kind("bad-operation", 400, "An operation of the batch is invalid"),
        Kind("wrong-type", 400, "The stored value has the wrong type for this operation"),
        Kind("unauthenticated", 401, "This cluster requires authentication"),
        Kind("forbidden", 403, "You may not do this"),
        Kind("cross-site", 403, "Cross-site requests may not make changes"),
        Kind("unknown-path", 404, "There is nothing at this path"),
        Kind("not-found", 404, "There is no such key", refusal=False),
        Kind("method-not-allowed", 405, "This resource does not support this method"),
        Kind("not-acceptable", 406, "The value is not available in a format that Accept allows"),
        Kind("slow-request", 408, "The request did not arrive in time"),
        Kind("change-refused", 409, "This topology change is not possible now", refusal=False),
        Kind("condition-failed", 412, "The condition was not met", refusal=False),
        Kind("too-large", 413, "The body is over the limit"),
        Kind("line-too-long", 414, "The request line is over the limit"),
        Kind("unsupported-media-type", 415, "The body's content type is not supported here"),
        Kind("range-not-satisfiable", 416, "The range lies outside of the value", refusal=False),
        Kind("bad-expectation", 417, "The Expect header is not supported"),
        Kind("overloaded", 429, "Too many requests at once; nothing was done"),
        Kind("headers-too-large", 431, "The headers are over the limit"),
        Kind("corrupt-value", 500, "The stored value cannot be decoded", refusal=False),
        Kind("internal-error", 500, "The node had an internal error", refusal=False),
        Kind("condition-not-supported", 501, "This condition is not supported here"),
        Kind(
            "unavailable", 503, "The cluster cannot serve this now; nothing was done", refusal=False
        ),
        Kind("deadline-exceeded", 503, "The time ran out; nothing was done", refusal=False),
        Kind("not-ready", 503, "The node is not ready", refusal=False),
        Kind("too-many-connections", 503, "The node has reached its connection limit"),
        Kind(
            "disk-full",
            507,
            "The disks have no room for the value; nothing was written",
            refusal=False,
        ),
        Kind("outcome-unknown", 504, "The write may or may not have happened", refusal=False),
    )
}
"""Every problem that this server can answer. The table is part of the OpenAPI document, so clients
may rely on it."""

_CODES: Final[Mapping[Code, str]] = {
    Code.BAD_REQUEST: "bad-request",
    Code.TOO_LARGE: "too-large",
    Code.UNAVAILABLE: "unavailable",
    Code.OVERLOADED: "overloaded",
    Code.DEADLINE: "deadline-exceeded",
    Code.UNKNOWN: "outcome-unknown",
    Code.WRONG_TYPE: "wrong-type",
    Code.CORRUPT: "corrupt-value",
    Code.FORBIDDEN: "forbidden",
}
assert set(_CODES) == set(Code), "every failure of an operation has its problem"

RETRY_S_DEFAULT: Final = 1
"""Default for `Retry-After`, in seconds. A failover usually takes less."""


class ProblemError(Exception):
    """An HTTP error that a handler raises; sent as a JSON problem document (RFC 9457).

    Args:
        slug: The name of the error type, a key of `PROBLEMS`.
        detail: A human-readable message: what happened, and what to do.
        headers: Extra headers for the response.
        members: Extra fields for the JSON document, such as ``current`` or ``operation_id``.
        retry_s: The seconds for the `Retry-After` header, which is sent with status 429 and 503.
    """

    def __init__(
        self,
        slug: str,
        detail: str,
        *,
        headers: Mapping[str, str] | None = None,
        members: Mapping[str, object] | None = None,
        retry_s: int = RETRY_S_DEFAULT,
    ) -> None:
        super().__init__(f"{slug}: {detail}")
        self.kind = PROBLEMS[slug]
        self.detail = detail
        self.headers = dict(headers or {})
        self.members = dict(members or {})
        if self.kind.status in (429, 503):
            self.headers.setdefault("Retry-After", str(max(retry_s, 1)))

    def document(self) -> dict[str, object]:
        """Return the problem document."""
        kind = self.kind
        head = {"type": kind.uri, "title": kind.title, "status": kind.status, "detail": self.detail}
        return head | self.members

    def response(self) -> Answer:
        """Return the HTTP answer."""
        return Answer(
            status=self.kind.status,
            body=json.dumps(self.document(), ensure_ascii=False).encode(errors="replace"),
            headers={"Content-Type": PROBLEM_TYPE, **self.headers},
        )


def bad_operation(index: int, what: str) -> ProblemError:
    """Return the 400 error for the operation at `index` of a batch; `what` says what is wrong."""
    return ProblemError("bad-operation", f"Operation {index}: {what}.", members={"index": index})


def conflict(result: Conflict, what: str) -> ProblemError:
    """Return the 412 error for a failed condition, with the key's current version if it exists.

    The version is in the ``current`` field and in the ETag. `what` names the key in the message.
    """
    if not result.current:
        return ProblemError(
            "condition-failed", f"{what} does not exist.", members={"current": None}
        )
    current = version_to_text(result.current)
    return ProblemError(
        "condition-failed",
        f"{what} now has version {current}: read it again before you retry.",
        headers={"ETag": f'"{current}"'},
        members={"current": current},
    )


def failure(outcome: Outcome) -> ProblemError:
    """Return the HTTP error for an operation that failed, or whose outcome is unknown.

    Also call this for a successful result of the wrong type for the operation. Such a result means
    that the client reused the ``Idempotency-Key`` of a different operation.
    """
    if isinstance(outcome, Unsettled):
        detail = outcome.detail.removesuffix("; nothing was written").rstrip(".")
        return ProblemError(
            "outcome-unknown",
            f"{detail}. The write may have happened. To settle that, send this operation alone "
            f"again with 'Idempotency-Key: {outcome.operation_id}'.",
            members={"operation_id": outcome.operation_id},
        )
    if not isinstance(outcome, Failed):
        return ProblemError(
            "bad-header", "The Idempotency-Key belongs to another operation, which was carried out."
        )
    # Only a read ends with this code: the outcome of a write would be `Unsettled`.
    slug = "unavailable" if outcome.code is Code.UNKNOWN else _CODES[outcome.code]
    return ProblemError(slug, outcome.detail, retry_s=ceil(outcome.retry_after_ms / 1000))
