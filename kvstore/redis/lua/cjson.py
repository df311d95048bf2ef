"""The library ``cjson`` of scripts: JSON whose strings may have any bytes."""

import json
import math
import re
from typing import Any, Final

from kvstore.redis.lua.values import NULL, Functions, LuaFault, items_of, text

_GAPS_MAX: Final = 10
"""A sparse array is accepted up to this length, or if at least half of its items exist."""

_ESCAPES: Final = {
    **{bytes([code]): b"\\u%04x" % code for code in (*range(32), 127)},
    b'"': b'\\"',
    b"\\": b"\\\\",
    b"/": b"\\/",
    b"\b": b"\\b",
    b"\f": b"\\f",
    b"\n": b"\\n",
    b"\r": b"\\r",
    b"\t": b"\\t",
}


def encode(value: Any = None) -> bytes:
    """Return a value as JSON."""
    parts: list[bytes] = []
    _add(value, parts)
    return b"".join(parts)


def _add(value: Any, parts: list[bytes]) -> None:
    match value:
        case None:
            parts.append(b"null")
        case bool():
            parts.append(b"true" if value else b"false")
        case bytes():
            parts.append(_string(value))
        case int() | float():
            if not math.isfinite(value):
                raise LuaFault("Cannot serialise number: must not be NaN or Inf")
            parts.append(b"%.14g" % value)
        case dict():
            _add_table(value, parts)
        case _ if value is NULL:
            parts.append(b"null")
        case _:
            raise LuaFault("Cannot serialise this type")


def _add_table(table: dict[Any, Any], parts: list[bytes]) -> None:
    items = _array_of(table)
    if items is not None:
        for at, item in enumerate(items):
            parts.append(b"," if at else b"[")
            _add(item, parts)
        parts.append(b"]")
        return
    parts.append(b"{")
    for at, (key, item) in enumerate(table.items()):
        if isinstance(key, bool) or not isinstance(key, bytes | int | float):
            raise LuaFault("Cannot serialise table: a key must be a number or string")
        parts += [b"," if at else b"", _string(text(key)), b":"]
        _add(item, parts)
    parts.append(b"}")


def _array_of(table: dict[Any, Any]) -> list[Any] | None:
    """Convert a Lua table to a list, in which each missing index becomes a None item.

    Return None instead of a list if the table is empty or is not an array.
    """
    items = items_of(table) if table else None
    if items is None and table and all(type(key) is int and key > 0 for key in table):
        last = max(table)
        if last > max(_GAPS_MAX, 2 * len(table)):
            raise LuaFault("Cannot serialise table: excessively sparse array")
        items = [table.get(at) for at in range(1, last + 1)]
    return items


def _string(value: bytes) -> bytes:
    return b'"%b"' % re.sub(rb'["\\/\x00-\x1f\x7f]', lambda found: _ESCAPES[found[0]], value)


def decode(value: Any = None) -> Any:
    """Parse JSON for a Lua script. Invalid UTF-8 inside a JSON string is kept byte for byte."""
    try:
        return _bytes_of(json.loads(text(value).decode(errors="surrogateescape"), parse_int=float))
    except ValueError as error:  # also for an unpaired surrogate
        raise LuaFault(f"this is not JSON: {error}") from None


def _bytes_of(value: Any) -> Any:
    match value:
        case None:
            return NULL
        case str():
            return value.encode(errors="surrogateescape")
        case list():
            return [_bytes_of(item) for item in value]
        case dict():
            return {_bytes_of(key): _bytes_of(item) for key, item in value.items()}
        case _:
            return value


FUNCTIONS: Final[Functions] = {"encode": encode, "decode": decode}
