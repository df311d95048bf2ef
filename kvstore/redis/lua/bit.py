"""The library ``bit`` of scripts: operations on 32 bits, with signed results."""

from collections.abc import Callable
from functools import reduce
from operator import and_, or_, xor
from typing import Final

from kvstore.redis.lua.values import Functions, number

_ALL = 0xFFFF_FFFF


def _bits(value: object) -> int:
    """Return the lowest 32 bits of a number, without a sign."""
    return round(number(value)) & _ALL


def _signed(bits: int) -> int:
    return (bits & _ALL ^ 0x8000_0000) - 0x8000_0000


def _joined(join: Callable[[int, int], int]) -> Callable[..., int]:
    return lambda first=None, *rest: _signed(reduce(join, map(_bits, rest), _bits(first)))


def _shifted(shift: Callable[[int, int], int]) -> Callable[..., int]:
    return lambda value=None, by=None: _signed(shift(_bits(value), _bits(by) & 31))


def _to_hex(value: object = None, digits: object = 8) -> bytes:
    """Format a number as hexadecimal. A negative `digits` selects upper case."""
    count = round(number(digits))
    text = f"{_bits(value):08x}"[8 - min(8, abs(count)) :]
    return (text.upper() if count < 0 else text).encode()


FUNCTIONS: Final[Functions] = {
    "tobit": lambda value=None: _signed(_bits(value)),
    "bnot": lambda value=None: _signed(~_bits(value)),
    "band": _joined(and_),
    "bor": _joined(or_),
    "bxor": _joined(xor),
    "lshift": _shifted(lambda bits, by: bits << by),
    "rshift": _shifted(lambda bits, by: bits >> by),
    "arshift": _shifted(lambda bits, by: _signed(bits) >> by),
    "rol": _shifted(lambda bits, by: bits << by | bits >> 32 - by),
    "ror": _shifted(lambda bits, by: bits >> by | bits << 32 - by),
    "bswap": lambda value=None: _signed(int.from_bytes(_bits(value).to_bytes(4), "little")),
    "tohex": _to_hex,
}
