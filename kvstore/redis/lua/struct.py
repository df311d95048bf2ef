"""The library ``struct`` of scripts: values as the bytes of a C structure.

A format has these options; spaces are skipped.

==============  ====================================================================
``<`` ``>``     little-endian (the default) or big-endian
``!n``          align to at most n bytes (8 if n is omitted); the default is 1
``b h i l T``   an integer of 1, 2, 4, 8 and 8 bytes; ``B H I L`` are unsigned
``in In``       a signed or unsigned integer of n bytes
``f d``         a float of 4 or 8 bytes
``s``           a zero-terminated string
``cn``          n bytes; ``c0`` packs a whole string, and unpacks by the preceding length
``x``           a zero byte
==============  ====================================================================
"""

import re
import struct
from collections.abc import Iterator
from typing import Any, Final, Literal

from kvstore.redis.lua.values import Functions, LuaFault, number, text

_SIZES: Final = {"b": 1, "h": 2, "i": 4, "l": 8, "t": 8, "f": 4, "d": 8, "x": 1, "c": 1, "s": 0}
_INTEGER_BYTES_MAX: Final = 32


def _options(form: bytes) -> Iterator[tuple[str, int, Literal["little", "big"], int]]:
    """Parse a struct format; yield (format character, size, byte order, alignment) per field."""
    order: Literal["little", "big"] = "little"
    align = 1
    for option, digits in re.findall(r"([^0-9 ])([0-9]*)| +", form.decode("latin-1")):
        size = int(digits or 0)
        if option in ("<", ">"):
            order = "little" if option == "<" else "big"
        elif option == "!":
            align = size or 8
            if align & (align - 1):
                raise LuaFault("alignment is not a power of 2")
        elif option in "bBhHiIlLTfdxcs" and option:
            if option in "iI" and size > _INTEGER_BYTES_MAX:
                raise LuaFault(f"integral size {size} is larger than limit of {_INTEGER_BYTES_MAX}")
            has_size = digits and option in "iIc"
            yield option, size if has_size else _SIZES[option.lower()], order, align
        elif option:
            raise LuaFault(f"invalid format option '{option}'")


def _padding(at: int, option: str, size: int, align: int) -> int:
    """Return the number of padding bytes that align a struct field at the offset `at`.

    `option` is the field's format character, `size` its size in bytes, and `align` the maximum
    alignment.
    """
    step = min(size, align)
    return 0 if option == "c" or step < 2 else -at % step


def pack(form: Any = None, *values: Any) -> bytes:
    """Pack values into bytes according to the format `form`."""
    out = bytearray()
    rest = iter(values)
    for option, size, order, align in _options(text(form)):
        out += bytes(_padding(len(out), option, size, align))
        if option == "x":
            out.append(0)
        elif option in "fd":
            kind = ("<" if order == "little" else ">") + option
            out += struct.pack(kind, number(next(rest, None)))
        elif option in "sc":
            value = text(next(rest, None))
            if len(value) < size:
                raise LuaFault("bad argument to 'pack' (string too short)")
            out += value + b"\0" if option == "s" else value[: size or None]
        else:
            whole = int(number(next(rest, None))) & ((1 << 8 * size) - 1)
            out += whole.to_bytes(size, order)
    return bytes(out)


def unpack(form: Any = None, data: Any = None, start: Any = 1) -> tuple[Any, ...]:
    """Unpack `data` by the format `form`. Return the values, then the next 1-based offset."""
    data = text(data)
    at = int(number(start)) - 1
    if at < 0:
        raise LuaFault("bad argument #3 to 'unpack' (offset must be 1 or greater)")
    values: list[Any] = []
    for option, size, order, align in _options(text(form)):
        at += _padding(at, option, size, align)
        if option == "c" and not size:
            if not values or not isinstance(values[-1], int):
                raise LuaFault("format 'c0' needs a previous size")
            size = values.pop()
        if option == "s":
            size = data.find(b"\0", at) - at
            if size < 0:
                raise LuaFault("unfinished string in data")
        part = data[at : at + size]
        if len(part) < size:
            raise LuaFault("bad argument #2 to 'unpack' (data string too short)")
        at += size
        if option == "s":
            at += 1  # the terminating zero byte
        if option in "sc":
            values.append(part)
        elif option in "fd":
            values += struct.unpack(("<" if order == "little" else ">") + option, part)
        elif option != "x":
            values.append(int.from_bytes(part, order, signed=option.islower()))
    return (*values, at + 1)


def size_of(form: Any = None) -> int:
    """Return the size in bytes of data packed with the format `form` (Lua's ``struct.size``)."""
    at = 0
    for option, size, _, align in _options(text(form)):
        if option == "s" or (option == "c" and not size):
            raise LuaFault(f"bad argument #1 to 'size' (option '{option}' has no fixed size)")
        at += _padding(at, option, size, align) + size
    return at


FUNCTIONS: Final[Functions] = {"pack": pack, "unpack": unpack, "size": size_of}
