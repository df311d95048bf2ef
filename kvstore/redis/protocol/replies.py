"""Encodes replies in the two versions of the Redis protocol, RESP2 and RESP3.

Commands return plain Python values, which are encoded as follows:

================  ==========================  =================================
returned          RESP2                       RESP3
================  ==========================  =================================
`Status`          simple text                 the same
bytes             text of any bytes           the same
int, bool         number                      the same
float             text                        number with a fraction
None              null                        null
list, tuple       array                       the same
dict              array of keys and values    map
set               array                       set
`Pairs`           array of both in turn       array of pairs
`Keyed`           array of pairs              map
`Map`             array of keys and values    map
`Members`         array                       set
`Truth`           number                      true or false
`RedisError`      error                       the same
`Encoded`         as it is                    the same
================  ==========================  =================================

`kvstore.redis.protocol.requests` reads what clients send.
"""

import math
from typing import Any, Final

from kvstore.redis.errors import RedisError

VERSION: Final = "7.0.15"
"""The release of Redis whose replies the gateway reproduces."""


class Status(str):
    """A simple string, such as OK."""

    __slots__ = ()


class Pairs(list[tuple[bytes, Any]]):
    """A reply of pairs: sorted set members with their scores, or hash fields with their values."""

    __slots__ = ()


class Keyed(dict[bytes, Any]):
    """A reply with entries by stream key: a map in RESP3, an array of pairs in RESP2."""

    __slots__ = ()


class Map(list[Any]):
    """A script's ``{map = ...}`` reply, as a flat list of alternating keys and values."""

    __slots__ = ()


class Members(list[Any]):
    """A script's ``{set = ...}`` reply: a set in RESP3, an array in RESP2."""

    __slots__ = ()


class Truth(int):
    """A script's boolean reply after ``redis.setresp(3)``. RESP2 encodes it as an integer."""

    __slots__ = ()


class Push(list[Any]):
    """An out-of-band message, such as a published one."""

    __slots__ = ()


class Encoded:
    """A reply that is already encoded in the Redis protocol (RESP), and is sent unchanged."""

    __slots__ = ("data",)

    def __init__(self, data: bytes) -> None:
        self.data: Final = data


OK: Final = Status("OK")
QUEUED: Final = Status("QUEUED")
PONG: Final = Status("PONG")

NULL_ARRAY: Final = object()
"""The null array reply, which RESP2 distinguishes from the null string."""


def encode_reply(value: Any, protocol: int) -> bytes:
    """Encode a reply in the given version of RESP."""
    if type(value) is bytes:
        return b"$%d\r\n%b\r\n" % (len(value), value)
    parts: list[bytes] = []
    _add(value, protocol, parts)
    return b"".join(parts)


def _add(value: Any, protocol: int, parts: list[bytes]) -> None:
    match value:
        case bytes() | int() | float() | str() | RedisError() | None:
            parts.append(_single(value, protocol))
        case Pairs() if protocol == 2:
            _add_all(b"*", [part for pair in value for part in pair], protocol, parts)
        case Keyed() if protocol == 2:
            _add_all(b"*", list(value.items()), protocol, parts)
        case dict():
            flat = [part for pair in value.items() for part in pair]
            if protocol == 2:
                _add_all(b"*", flat, protocol, parts)
            else:
                _add_all(b"%", flat, protocol, parts, len(value))
        case set() | frozenset():
            _add_all(b"*" if protocol == 2 else b"~", sorted(value), protocol, parts)
        case Map() if protocol > 2:
            _add_all(b"%", value, protocol, parts, len(value) // 2)
        case Members() if protocol > 2:
            _add_all(b"~", value, protocol, parts)
        case Push():
            _add_all(b"*" if protocol == 2 else b">", value, protocol, parts)
        case list() | tuple():
            _add_all(b"*", value, protocol, parts)
        case Encoded():
            parts.append(value.data)
        case _:
            assert value is NULL_ARRAY, f"{type(value).__name__} is not an answer"
            parts.append(b"*-1\r\n" if protocol == 2 else b"_\r\n")


def _single(value: bytes | float | str | RedisError | None, protocol: int) -> bytes:
    match value:
        case Truth() if protocol > 2:
            return b"#t\r\n" if value else b"#f\r\n"
        case int():
            return b":%d\r\n" % value
        case None:
            return b"$-1\r\n" if protocol == 2 else b"_\r\n"
        case Status():
            return b"+%b\r\n" % value.encode().replace(b"\r", b" ").replace(b"\n", b" ")
        case RedisError():
            return b"-%b\r\n" % " ".join(str(value).splitlines()).encode(errors="replace")
        case float():
            text = format_float(value)
            if protocol > 2:
                return b",%b\r\n" % text
        case str():
            text = value.encode()
        case _:
            text = value
    return b"$%d\r\n%b\r\n" % (len(text), text)


def _add_all(
    kind: bytes, values: Any, protocol: int, parts: list[bytes], count: int | None = None
) -> None:
    parts.append(b"%b%d\r\n" % (kind, len(values) if count is None else count))
    for one in values:
        _add(one, protocol, parts)


def format_float(value: float) -> bytes:
    """Return a number as Redis writes it: 17 digits at most, whole numbers without a point.

    >>> format_float(3.0), format_float(0.1), format_float(math.inf), format_float(1e21)
    (b'3', b'0.1', b'inf', b'1e+21')
    """
    if not math.isfinite(value):
        return repr(value).encode()
    if value == int(value) and abs(value) < 1e17:
        return b"%d" % int(value)
    return repr(value).encode()
