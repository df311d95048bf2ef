"""Content negotiation, and conversion between HTTP bodies and stored values.

There are two kinds of values. A *raw* value is bytes with a content type. It comes back exactly as
it was stored, whatever `Accept` says. A *structured* value was stored as JSON or MessagePack, or by
a Python client. The record holds it as a MessagePack object, and it is returned as JSON, or as
MessagePack if `Accept` prefers that. In the record, the type of the MessagePack object tells them
apart: bytes are raw.
"""

import re
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

import msgpack

from kvstore.cluster.limits import CONTENT_TYPE_BYTES_MAX
from kvstore.errors import BadRequest, CorruptValue, ValueTooLarge
from kvstore.http.problems import ProblemError
from kvstore.values.codec import pack_value, unpack_value
from kvstore.values.json import dump_json, load_json

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from multidict import MultiMapping

JSON: Final = "application/json"
MSGPACK: Final = "application/msgpack"
RAW: Final = "application/octet-stream"

_MSGPACK_NAMES: Final = (MSGPACK, "application/x-msgpack", "application/vnd.msgpack")
_TYPE: Final = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+/[!#$%&'*+.^_`|~0-9A-Za-z-]+", re.ASCII)
_PRINTABLE: Final = re.compile(r"[\x20-\x7e]+")
_QUALITY: Final = re.compile(r"0?\.[0-9]{1,9}|0\.?|1(\.0*)?", re.ASCII)
"""This accepts more than RFC 9110, 12.4.2, because Java sends ``q=.2``."""


_ONE_BY_ONE_BYTES_MIN: Final = 524_288

_BIN_LENGTH_BYTES: Final = {0xC4: 1, 0xC5: 2, 0xC6: 4}
"""The three type codes of a byte string in MessagePack, and the size of the length that follows."""


def media_type(header: str) -> str:
    """Return the type in a `Content-Type` header, without its parameters; "" for an empty header.

    Raises:
        ProblemError: the header is malformed or too long.
    """
    name = header.partition(";")[0].strip().lower()
    if header and (
        len(header) > CONTENT_TYPE_BYTES_MAX
        or not _PRINTABLE.fullmatch(header)
        or not _TYPE.fullmatch(name)
    ):
        raise ProblemError(
            "bad-header",
            f"Content-Type is {header!r:.80}; it must be like text/plain, in at most "
            f"{CONTENT_TYPE_BYTES_MAX} ASCII characters.",
        )
    return name


@lru_cache(64)
def structured_type(header: str) -> str | None:
    """Return `JSON` or `MSGPACK` for a `Content-Type` header that names one of these formats.

    Returns None for any other type or an empty header: such a body is stored as plain bytes.

    Raises:
        ProblemError: the header is malformed or too long, or it declares JSON in an encoding other
            than UTF-8.
    """
    name = media_type(header)
    if name in _MSGPACK_NAMES:
        return MSGPACK
    if name != JSON:
        return None
    charset = re.search(r"charset\s*=\s*\"?([^\s\";]*)", header, re.IGNORECASE)
    if charset is not None and charset[1].lower() not in ("utf-8", "utf8", "us-ascii"):
        raise ProblemError("unsupported-media-type", "JSON must be sent as UTF-8.")
    return JSON


def load(form: str, body: bytes) -> Any:
    """Decode a request body in the format `form`, which is `JSON` or `MSGPACK`.

    Raises:
        BadRequest: the body cannot be decoded.
    """
    if form == JSON:
        return load_json(body)
    try:
        return unpack_value(body)
    except CorruptValue as error:
        raise BadRequest(f"the body is not a MessagePack value: {error.__cause__}") from None


def raw_bytes(packed: bytes) -> bytes | None:
    """Return the payload of a MessagePack binary value; None for any other MessagePack type."""
    length_bytes = _BIN_LENGTH_BYTES.get(packed[0]) if packed else None
    return None if length_bytes is None else packed[1 + length_bytes :]


def dump(form: str, value: Any) -> bytes:
    """Encode a response document as JSON or MessagePack, without a size limit."""
    if form == JSON:
        return dump_json(value)
    packed: bytes = msgpack.packb(value, datetime=True)
    return packed


def dump_list(
    form: str, name: str, items: Iterable[Any], size_bytes: int, others: Mapping[str, Any]
) -> bytes:
    """Encode a response document whose first member is a list of `items`, followed by `others`.

    `size_bytes` is the size of the records that `items` decodes. If it is large, only one item is
    in memory at a time, because a decoded value can be fifty times as large as its record.
    """
    if size_bytes < _ONE_BY_ONE_BYTES_MIN:
        return dump(form, {name: [*items], **others})
    encoded = [dump(form, item) for item in items]
    document = dump(form, {name: [], **others})
    before, _, after = document.partition(dump(form, []))
    if form == JSON:
        return b"".join((before, b"[", b",".join(encoded), b"]", after))
    return b"".join((before, msgpack.Packer().pack_array_header(len(encoded)), *encoded, after))


def stored_value(form: str | None, body: bytes) -> bytes:
    """Convert the body of a PUT to the MessagePack value to store.

    `form` is `JSON` or `MSGPACK`, or None for a body that is stored as bytes.

    Raises:
        ProblemError: the body is not valid in its format, or the value is too large.
    """
    try:
        return pack_value(body if form is None else load(form, body))
    except ValueTooLarge as error:
        raise ProblemError("too-large", f"{error}.") from None
    except BadRequest as error:
        raise ProblemError("bad-value", f"{error}.") from None


def negotiate(headers: MultiMapping[str]) -> str:
    """Choose the response format, `JSON` or `MSGPACK`, from the request's `Accept` header.

    JSON is chosen if the client prefers both equally. Several `Accept` headers are read as one list
    (RFC 9110, 5.3).

    Raises:
        ProblemError: status 406, if the client accepts neither format.
    """
    accept = ",".join(headers.getall("Accept", ()))
    if accept in ("", "*/*", JSON):
        return JSON
    quality = {form: _quality(accept, names) for form, names in _FORMS.items()}
    best = max(quality, key=lambda form: quality[form])
    if quality[best] > 0:
        return best
    raise ProblemError(
        "not-acceptable", f"Accept is {accept!r:.80}; this is available as {JSON} or {MSGPACK}."
    )


_FORMS: Final[dict[str, tuple[str, ...]]] = {JSON: (JSON,), MSGPACK: _MSGPACK_NAMES}


def _quality(accept: str, names: tuple[str, ...]) -> float:
    """Return the preference (``q`` value) that an `Accept` header gives to a response format.

    `names` lists the media types that mean this format. MessagePack has several, such as
    ``application/msgpack`` and ``application/x-msgpack``.

    If several entries of the header match, the most specific one decides (RFC 9110, 12.5.1). The
    result is 0 if no entry matches.
    """
    best = (0, 0.0)  # specificity and weight
    for part in accept.split(","):
        name, *parameters = (piece.strip().lower() for piece in part.split(";"))
        specificity = 3 if name in names else {"application/*": 2, "*/*": 1}.get(name, 0)
        weight = 1.0
        for parameter in parameters:
            if parameter.startswith("q="):
                weight = float(parameter[2:]) if _QUALITY.fullmatch(parameter[2:]) else 0.0
        if specificity:
            best = max(best, (specificity, weight))
    _, weight = best
    return weight
