"""Arithmetic for INCRBYFLOAT. Emulates the x86-64 ``long double`` that Redis uses."""

from decimal import Decimal, InvalidOperation
from fractions import Fraction
from typing import Final

from kvstore.redis.commands.table import real
from kvstore.redis.errors import RedisError, not_a_float

MANTISSA_BITS: Final = 64
PLACES: Final = 17
TEXT_BYTES_MAX: Final = 5_119
EXPONENTS: Final = range(-4_950, 4_933)
"""The range of decimal exponents of a ``long double``."""

_TOO_LARGE: Final = 2**16_384


def long_double(text: bytes) -> Fraction | None:
    """Parse a number and round it to ``long double`` precision. Return None for infinity.

    Raises:
        RedisError: the text is not a number, is too long, or is out of range.
    """
    real(text)
    try:
        number = Decimal(text.decode())
    except InvalidOperation:
        raise not_a_float() from None
    if number.is_infinite():
        return None
    if len(text) > TEXT_BYTES_MAX or (number and number.adjusted() not in EXPONENTS):
        raise not_a_float()
    return _rounded(Fraction(number)) if number else Fraction()


def sum_of(one: Fraction | None, other: Fraction | None) -> bytes:
    """Add two numbers, and format the sum as decimal text without an exponent.

    An argument of None stands for infinity.

    >>> sum_of(long_double(b"10.1"), long_double(b"0.2")), sum_of(Fraction(), long_double(b"1e-5"))
    (b'10.3', b'0.00001')

    Raises:
        RedisError: the sum is not finite.
    """
    total = None if one is None or other is None else _rounded(one + other)
    if total is None or abs(total) >= _TOO_LARGE:
        raise RedisError("ERR increment would produce NaN or Infinity")
    sign, digits, _ = Decimal(round(total * 10**PLACES)).as_tuple()
    return f"{Decimal((sign, digits, -PLACES)):f}".rstrip("0").rstrip(".").encode()


def _rounded(number: Fraction) -> Fraction:
    """Round a number to a mantissa of `MANTISSA_BITS` bits."""
    exponent = number.numerator.bit_length() - number.denominator.bit_length()
    if abs(number) >= Fraction(2) ** exponent:
        exponent += 1
    step = Fraction(2) ** (exponent - MANTISSA_BITS)
    return round(number / step) * step
