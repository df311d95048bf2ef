"""Parsing of conditional and range headers (RFC 9110, sections 8.8.3, 13 and 14).

An ETag is the version of the record: ``"1.2f.9"`` for the value as it was stored or as JSON. The
MessagePack form has ``-msgpack`` after the version, because a strong validator must not name two
different bodies. A write accepts either form as a condition. It also accepts ETags that a proxy has
altered while compressing a response: nginx weakens the tag (``W/"1.2f.9"``), Apache appends
``-gzip``. The version in it is still that of the value. For a read, a weak tag matches nothing
under strong comparison. A tag that this server never made matches nothing either; it is not an
error.

We deviate from the RFC in one point. JSON is stored as a value, not as the bytes that were sent, so
by 9.3.4 the answer to its PUT must have no ETag, not even a weak one. But programs use that ETag as
their next condition, and a GET to fetch it could return the version of another client's write.

Values have no modification time, so a condition on dates is ignored, as the RFC demands. A write is
the exception: if it has a condition that is not supported, it is refused with 501. Otherwise it
could overwrite another client's change.
"""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from kvstore.errors import BadRequest
from kvstore.http.problems import ProblemError
from kvstore.values.codec import version_from_text, version_to_text

WRITE_CONDITIONS: Final = ("If-Match", "If-None-Match", "If-Unmodified-Since")
"""The condition headers that protect a write."""

TAGS_MAX: Final = 32
"""Maximum number of entity tags in a header. Each tag adds at most one attempt to a write."""

MSGPACK_SUFFIX: Final = "-msgpack"

_PROXY_SUFFIX: Final = re.compile(r"-(gzip|br|deflate|zstd)$")

_TAG: Final = re.compile(r'[\s,]*(W/)?"([\x21\x23-\x7e\x80-\U0010ffff]*)"\s*(?:,|$)')
"""A tag, with the empty elements that a list may have before it (RFC 9110, 5.6.1.2)."""
_RANGE: Final = re.compile(r"(\d*)-(\d*)", re.ASCII)


@dataclass(frozen=True, slots=True)
class EntityTags:
    """The ETags listed in an `If-Match` or `If-None-Match` request header.

    Attributes:
        anything: Whether the header was ``*``, which matches any ETag.
        tags: The strong ETags, without quotes.
        weak: The weak ETags, which the header marks with ``W/``.
    """

    anything: bool
    tags: frozenset[str]
    weak: frozenset[str]

    def versions(self) -> list[bytes]:
        """Return the distinct record versions that the header's ETags encode, sorted.

        ETags that do not encode a version are ignored.
        """
        found = set()
        for tag in self.tags | self.weak:
            version = _PROXY_SUFFIX.sub("", tag).removesuffix(MSGPACK_SUFFIX)
            try:
                found.add(version_from_text(version))
            except BadRequest:
                continue
        return sorted(found)

    def matches(self, etag: str, *, weakly: bool) -> bool:
        """Whether the header matches an existing value's ETag; weak tags count only if `weakly`."""
        opaque = etag.strip('"')
        return self.anything or opaque in self.tags or (weakly and opaque in self.weak)


def etag_of(version: bytes, *, as_msgpack: bool = False) -> str:
    """Return the strong ETag for a version of a value. A MessagePack response has its own ETag."""
    return f'"{version_to_text(version)}{MSGPACK_SUFFIX if as_msgpack else ""}"'


def parse_tags(name: str, text: str) -> EntityTags:
    """Parse the value `text` of the conditional header `name`, such as `If-Match`.

    Raises:
        ProblemError: the value is neither ``*`` nor a list of at most `TAGS_MAX` ETags.
    """
    if text.strip() == "*":
        return EntityTags(anything=True, tags=frozenset(), weak=frozenset())
    at = 0
    strong: set[str] = set()
    weak: set[str] = set()
    while at < len(text):
        found = _TAG.match(text, at)
        if found is None:
            break
        weak_marker, tag = found.groups()
        if weak_marker:
            weak.add(tag)
        else:
            strong.add(tag)
        at = found.end()
    if text[at:].strip(" \t,") or not (strong or weak):
        raise ProblemError(
            "bad-header",
            f"{name} is {text!r:.120}; it must be * or ETags in quotes, separated by commas.",
        )
    if len(strong) + len(weak) > TAGS_MAX:
        raise ProblemError("bad-header", f"{name} holds more than {TAGS_MAX} ETags.")
    return EntityTags(anything=False, tags=frozenset(strong), weak=frozenset(weak))


def refuse_unsupported(headers: Mapping[str, str], supported: Collection[str]) -> None:
    """Refuse a write that has a conditional header, such as `If-Match`, not listed in `supported`.

    Raises:
        ProblemError: status 501. The message names the header.
    """
    for name in WRITE_CONDITIONS:
        if name in headers and name not in supported:
            possible = ", ".join(supported) or "none"
            raise ProblemError(
                "condition-not-supported",
                f"{name} is not supported for this method here (possible: {possible}). "
                "Nothing was done.",
            )


def parse_range(text: str, size: int) -> slice | None:
    """Return the slice of a body of ``size`` bytes that a `Range` header asks for.

    None means that the whole body is sent: the unit is not bytes, there are several ranges, or the
    header is malformed (RFC 9110, 14.2).

    Raises:
        ProblemError: 416, the range is outside of the body.
    """
    unit, _, spec = text.partition("=")
    found = _RANGE.fullmatch(spec.strip())
    if unit.strip().lower() != "bytes" or found is None:
        return None
    first, last = map(_position, found.groups())
    if first is None:  # "-N" asks for the last N bytes
        if last is None or (last and not size):
            return None
        if last:
            return slice(max(size - last, 0), size)
    elif last is not None and last < first:
        return None
    elif first < size:
        return slice(first, size if last is None else min(last + 1, size))
    raise ProblemError(
        "range-not-satisfiable",
        f"Range is {text!r:.80}, and the value has only {size} bytes.",
        headers={"Content-Range": f"bytes */{size}"},
    )


def _position(digits: str) -> int | None:
    """Parse a byte offset; None if empty. Capped at 10**12, since no value is that long."""
    if not digits:
        return None
    digits = digits.lstrip("0") or "0"
    return int(digits) if len(digits) < 13 else 10**12
