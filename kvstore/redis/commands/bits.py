"""Bit commands on strings. Bit 0 is the most significant bit of the first byte."""

from kvstore.redis.commands.strings import STRING_BYTES_MAX, change, text_at, text_bounds
from kvstore.redis.commands.table import command, integer
from kvstore.redis.errors import RedisError, syntax_error
from kvstore.redis.storage.transaction import Transaction


def _bit_position(offset: bytes) -> tuple[int, int]:
    """Parse a bit offset, and return the index of its byte and its mask within that byte."""
    at = integer(offset)
    if not 0 <= at < 8 * STRING_BYTES_MAX:
        raise RedisError("ERR bit offset is not an integer or out of range")
    return at // 8, 128 >> at % 8


@command("getbit", 3, reads=True)
def getbit(tx: Transaction, name: bytes, offset: bytes) -> bool:
    """GETBIT key offset."""
    at, bit = _bit_position(offset)
    value = text_at(tx, name) or b""
    return at < len(value) and bool(value[at] & bit)


@command("setbit", 4)
def setbit(tx: Transaction, name: bytes, offset: bytes, wanted: bytes) -> bool:
    """SETBIT key offset value."""
    at, bit = _bit_position(offset)
    if wanted not in (b"0", b"1"):
        raise RedisError("ERR bit is not an integer or out of range")
    value = bytearray((text_at(tx, name) or b"").ljust(at + 1, b"\0"))
    old = bool(value[at] & bit)
    value[at] = value[at] | bit if wanted == b"1" else value[at] & ~bit
    change(tx, name, bytes(value))
    return old


@command("bitcount", -2, reads=True)
def bitcount(tx: Transaction, name: bytes, *rest: bytes) -> int:
    """BITCOUNT key [start end [BYTE | BIT]]."""
    value = text_at(tx, name) or b""
    if len(rest) not in (0, 2, 3):
        raise syntax_error()
    start, end = rest[:2] or (b"0", b"-1")
    unit = rest[2] if len(rest) == 3 else b"BYTE"
    size = {b"BYTE": 8, b"BIT": 1}.get(unit.upper())
    if size is None:
        raise syntax_error()
    first, last = text_bounds(start, end, 8 * len(value) // size)
    if first == last:
        return 0
    number = int.from_bytes(value) >> (8 * len(value) - last * size)
    return (number & ((1 << (last - first) * size) - 1)).bit_count()
