"""The Lua library ``cmsgpack``: MessagePack whose strings may contain arbitrary bytes.

`msgspec` cannot be used: it rejects such strings, and cannot decode concatenated values.
"""

from __future__ import annotations

import struct
from typing import Any, Final, NamedTuple

from kvstore.redis.lua.values import Functions, LuaFault, items_of, number, text


class _Codes(NamedTuple):
    """The MessagePack type codes of strings, arrays or maps, by the size of the length field."""

    fixed: int
    """The code that has the length in its low bits, for lengths below `fixed_limit`."""
    fixed_limit: int
    length8: bytes | None
    length16: bytes
    length32: bytes


_STRING: Final = _Codes(
    fixed=0xA0, fixed_limit=32, length8=b"\xd9", length16=b"\xda", length32=b"\xdb"
)
_ARRAY: Final = _Codes(fixed=0x90, fixed_limit=16, length8=None, length16=b"\xdc", length32=b"\xdd")
_MAP: Final = _Codes(fixed=0x80, fixed_limit=16, length8=None, length16=b"\xde", length32=b"\xdf")


def pack(*values: Any) -> bytes:
    """Encode values as MessagePack, and concatenate them."""
    if not values:
        raise LuaFault("bad argument #0 to 'pack' (MessagePack pack needs input.)")
    parts: list[bytes] = []
    for value in values:
        _add(value, parts)
    return b"".join(parts)


def _add(value: Any, parts: list[bytes]) -> None:
    match value:
        case bool():
            parts.append(b"\xc3" if value else b"\xc2")
        case int() if -(2**63) <= value < 2**64:
            parts.append(_integer(value))
        case int() | float():
            if _fits_float32(value):
                parts.append(struct.pack(">Bf", 0xCA, value))
            else:
                parts.append(struct.pack(">Bd", 0xCB, value))
        case bytes():
            parts += [_header(len(value), _STRING), value]
        case dict():
            items = items_of(value)
            if items is not None:
                parts.append(_header(len(items), _ARRAY))
            else:
                parts.append(_header(len(value), _MAP))
                items = [part for pair in value.items() for part in pair]
            for item in items:
                _add(item, parts)
        case _:
            parts.append(b"\xc0")


def _fits_float32(value: float) -> bool:
    try:
        return bool(struct.unpack(">f", struct.pack(">f", value))[0] == value)
    except OverflowError:
        return False


def _integer(value: int) -> bytes:
    if -32 <= value < 128:
        return struct.pack("b", value) if value < 0 else bytes([value])
    for code, form, limit in zip(range(4), "BHIQ", (8, 16, 32, 64), strict=True):
        if 0 <= value < 1 << limit:
            return struct.pack(">B" + form, 0xCC + code, value)
        if -(1 << limit - 1) <= value < 0:
            return struct.pack(">B" + form.lower(), 0xD0 + code, value)
    raise AssertionError(value)


def _header(length: int, codes: _Codes) -> bytes:
    """Return the MessagePack header (type code and length) of a string, array or map."""
    if length < codes.fixed_limit:
        return bytes([codes.fixed | length])
    if codes.length8 is not None and length < 256:
        return codes.length8 + length.to_bytes(1)
    if length < 65_536:
        return codes.length16 + length.to_bytes(2)
    return codes.length32 + length.to_bytes(4)


class _Reader:
    """Decodes consecutive MessagePack values from a buffer."""

    def __init__(self, data: bytes, at: int) -> None:
        self.data = data
        self.at = at

    def read(self, count: int) -> bytes:
        part = self.data[self.at : self.at + count]
        if len(part) < count:
            raise LuaFault("Missing bytes in input.")
        self.at += count
        return part

    def value(self) -> Any:
        code = self.read(1)[0]
        if code < 0x80 or code >= 0xE0:
            return code if code < 0x80 else code - 256
        if code < 0xA0:
            return self.items(code & 0x0F, is_map=code < 0x90)
        if code < 0xC0:
            return self.read(code & 0x1F)
        if code in _CONSTANTS:
            return _CONSTANTS[code]
        if code in _NUMBERS:
            return struct.unpack(_NUMBERS[code], self.read(struct.calcsize(_NUMBERS[code])))[0]
        if code in _LENGTHS:
            length = int.from_bytes(self.read(_LENGTHS[code]))
            return self.read(length) if code < 0xDC else self.items(length, is_map=code > 0xDD)
        raise LuaFault("Bad data format in input.")

    def items(self, count: int, *, is_map: bool) -> Any:
        if count > len(self.data) - self.at:
            raise LuaFault("Missing bytes in input.")
        if is_map:
            pairs = [(self.value(), self.value()) for _ in range(count)]
            return {key: value for key, value in pairs if key is not None}
        return [self.value() for _ in range(count)]


_CONSTANTS: Final = {0xC0: None, 0xC2: False, 0xC3: True}
_NUMBERS: Final = {
    0xCA: ">f",
    0xCB: ">d",
    **{0xCC + at: ">" + form for at, form in enumerate("BHIQ")},
    **{0xD0 + at: ">" + form for at, form in enumerate("bhiq")},
}
_LENGTHS: Final = {
    0xC4: 1,
    0xC5: 2,
    0xC6: 4,
    0xD9: 1,
    0xDA: 2,
    0xDB: 4,
    0xDC: 2,
    0xDD: 4,
    0xDE: 2,
    0xDF: 4,
}


def unpack(data: Any = None) -> tuple[Any, ...]:
    """Decode all concatenated MessagePack values in `data`."""
    return _unpack(text(data), 0, len(text(data)))[1:]


def unpack_one(data: Any = None, offset: Any = 0) -> tuple[Any, ...]:
    """Decode one value; return the next offset (-1 at the end) and the value."""
    return _unpack(text(data), int(number(offset)), 1)


def unpack_limit(data: Any = None, limit: Any = None, offset: Any = 0) -> tuple[Any, ...]:
    """Decode a limited number of values; return the next offset (-1 at the end) and the values."""
    return _unpack(text(data), int(number(offset)), int(number(limit)))


def _unpack(data: bytes, offset: int, limit: int) -> tuple[Any, ...]:
    if limit < 0 or not 0 <= offset <= len(data):
        raise LuaFault("Invalid request to unpack: offset or limit is out of range")
    reader = _Reader(data, offset)
    values: list[Any] = []
    while reader.at < len(data) and len(values) < limit:
        values.append(reader.value())
    return (-1 if reader.at == len(data) else reader.at, *values)


FUNCTIONS: Final[Functions] = {
    "pack": pack,
    "unpack": unpack,
    "unpack_one": unpack_one,
    "unpack_limit": unpack_limit,
}
