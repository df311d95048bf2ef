"""Converts values to JSON and back, without loss.

MessagePack can hold more than JSON. Anything that JSON lacks is written as an object with a single
member whose name begins with ``$``, and the same objects are understood when a value is stored:

==============================  ===================================================
``{"$bytes": "3q2+7w=="}``      bytes, base64
``{"$datetime": "2024-…Z"}``    a point in time, RFC 3339, microseconds
``{"$float": "nan"}``           ``nan``, ``inf`` or ``-inf``
``{"$ext": [7, "AA=="]}``       a MessagePack extension of another program
``{"$map": [[1, "one"]]}``      a map with keys that are not text, as pairs
==============================  ===================================================

A map that happens to look like one of these is written as ``$map``, so reading always returns what
was written. Input is checked strictly: numbers must fit (64-bit integers, finite floats), a name
may occur once in an object, and NaN is not JSON. A wrong guess would silently change data.
"""

import base64
import binascii
import codecs
import json
import math
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Final

import msgpack

from kvstore.errors import BadRequest, CorruptValue

_TAGS: Final = ("$bytes", "$datetime", "$float", "$ext", "$map")
_FLOATS: Final = {"nan": math.nan, "inf": math.inf, "-inf": -math.inf}


def dump_json(value: Any) -> bytes:
    """Encode any stored value as compact JSON in UTF-8.

    Raises:
        CorruptValue: the value is nested too deeply. Only a third-party client can have stored
            such a value.
    """
    try:
        text = json.dumps(
            _to_json_types(value), ensure_ascii=False, separators=(",", ":"), allow_nan=False
        )
    except RecursionError:
        raise CorruptValue("the value is nested too deeply for JSON") from None
    return text.encode()


def load_json(body: bytes) -> Any:
    """Parse a JSON document into a value to store.

    Raises:
        BadRequest: `body` is not JSON, or storing it would alter its data (for example, an integer
            does not fit in 64 bits). The message says where the problem is.
    """
    try:
        text = body.decode("utf-8-sig" if body.startswith(codecs.BOM_UTF8) else "utf-8")
    except UnicodeDecodeError as error:
        raise BadRequest(f"the JSON is not UTF-8: byte {error.start} is invalid") from None
    return load_json_text(text)


def load_json_text(text: str, decoder: json.JSONDecoder | None = None) -> Any:
    """Parse a value from JSON text, like `load_json` does from bytes."""
    try:
        return (decoder or STRICT_DECODER).decode(text)
    except json.JSONDecodeError as error:
        raise BadRequest(
            f"not JSON: {error.msg} at line {error.lineno}, column {error.colno}"
        ) from None
    except RecursionError:
        raise BadRequest("the JSON is nested too deeply") from None


def _to_json_types(value: Any) -> Any:
    """Convert an unpacked value (`kvstore.values.codec`) to types that `json` can write."""
    if value is None or isinstance(value, str | bool | int):
        return value
    if isinstance(value, float):
        return value if math.isfinite(value) else {"$float": str(value)}
    if isinstance(value, bytes):
        return {"$bytes": base64.b64encode(value).decode()}
    if isinstance(value, list):
        return [_to_json_types(item) for item in value]
    if isinstance(value, datetime):
        return {"$datetime": value.astimezone(UTC).isoformat().replace("+00:00", "Z")}
    if isinstance(value, msgpack.ExtType):
        return {"$ext": [value.code, base64.b64encode(value.data).decode()]}
    assert isinstance(value, dict), type(value)
    if not all(isinstance(key, str) for key in value) or _is_tagged(value):
        return {
            "$map": [[_to_json_types(key), _to_json_types(item)] for key, item in value.items()]
        }
    return {key: _to_json_types(item) for key, item in value.items()}


def _is_tagged(value: dict[Any, Any]) -> bool:
    return len(value) == 1 and next(iter(value)) in _TAGS


def _parse_object(pairs: list[tuple[str, Any]]) -> Any:
    value = dict(pairs)
    if len(value) != len(pairs):
        counts = Counter(name for name, _ in pairs)
        twice = next(name for name, count in counts.items() if count > 1)
        raise BadRequest(f"the name {twice!r:.80} occurs twice in one object")
    if not _is_tagged(value):
        return value
    ((tag, content),) = value.items()
    try:
        return _READERS[tag](content)
    except TypeError, ValueError, KeyError, OverflowError, binascii.Error:
        raise BadRequest(f"{tag!r} cannot have this content: {content!r:.80}") from None


def _parse_integer(text: str) -> int:
    if len(text) <= 20:  # longer numbers cannot fit, and converting them may be slow
        value = int(text)
        if -(2**63) <= value < 2**64:
            return value
    raise BadRequest(f"the number {text:.40} does not fit into 64 bits: send it as a string")


def _parse_float(text: str) -> float:
    value = float(text)
    if math.isinf(value):
        raise BadRequest(
            f"the number {text:.40} is out of range for a 64-bit float: send it as a string"
        )
    return value


def _refuse_constant(text: str) -> Any:
    raise BadRequest(f'{text} is not valid JSON: send {{"$float": "{text.lower()}"}} or null')


def _read_bytes(content: Any) -> bytes:
    return base64.b64decode(content, validate=True)


def _read_datetime(content: Any) -> datetime:
    when = datetime.fromisoformat(content)
    if when.tzinfo is None:
        raise BadRequest(
            f"the $datetime {content!r:.80} has no time zone: add Z for UTC, or an offset"
        )
    return when.astimezone(UTC)


def _read_ext(content: Any) -> msgpack.ExtType:
    code, data = content
    return msgpack.ExtType(code, _read_bytes(data))


def _read_map(content: Any) -> dict[Any, Any]:
    value = dict(_check_pairs(content))
    if len(value) != len(content):
        raise ValueError("a key occurs twice")
    return value


def _check_pairs(content: Any) -> list[list[Any]]:
    if isinstance(content, list) and all(isinstance(p, list) and len(p) == 2 for p in content):
        return content
    raise ValueError("a list of pairs is needed")


_READERS: Final[dict[str, Callable[[Any], Any]]] = {
    "$bytes": _read_bytes,
    "$datetime": _read_datetime,
    "$float": _FLOATS.__getitem__,
    "$ext": _read_ext,
    "$map": _read_map,
}
assert set(_READERS) == set(_TAGS)

_HOOKS: Final[dict[str, Any]] = {
    "object_pairs_hook": _parse_object,
    "parse_int": _parse_integer,
    "parse_float": _parse_float,
}
STRICT_DECODER: Final = json.JSONDecoder(**_HOOKS, parse_constant=_refuse_constant)
"""Decodes JSON by the rules of this module. It raises `BadRequest` and `json.JSONDecodeError`."""
PYTHON_DECODER: Final = json.JSONDecoder(**_HOOKS)
"""Like `STRICT_DECODER`, but accepts ``NaN`` and ``Infinity``, which Python's `json` writes into
files."""
