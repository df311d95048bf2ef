"""Hashes."""

from collections.abc import Sequence
from typing import Any

from kvstore.redis.commands.decimals import long_double, sum_of
from kvstore.redis.commands.table import INTEGER_MAX, INTEGER_MIN, command, integer
from kvstore.redis.errors import RedisError, syntax_error
from kvstore.redis.protocol.replies import OK, Pairs
from kvstore.redis.storage.containers import Hash
from kvstore.redis.storage.transaction import Transaction


def _set_all(tx: Transaction, name: bytes, pairs: Sequence[bytes], what: str) -> int:
    if len(pairs) % 2:
        raise RedisError(f"ERR wrong number of arguments for '{what}' command")
    return Hash(tx, name).update(dict(zip(pairs[::2], pairs[1::2], strict=True)))


@command("hset", -4)
def hset(tx: Transaction, name: bytes, *pairs: bytes) -> int:
    """HSET key field value [field value ...]."""
    return _set_all(tx, name, pairs, "hset")


@command("hmset", -4)
def hmset(tx: Transaction, name: bytes, *pairs: bytes) -> Any:
    """HMSET key field value [field value ...]."""
    _set_all(tx, name, pairs, "hmset")
    return OK


@command("hsetnx", 4)
def hsetnx(tx: Transaction, name: bytes, field: bytes, value: bytes) -> bool:
    """HSETNX key field value."""
    found = Hash(tx, name)
    return found.get(field) is None and found.set(field, value)


@command("hget", 3, reads=True)
def hget(tx: Transaction, name: bytes, field: bytes) -> bytes | None:
    """HGET key field."""
    return Hash(tx, name).get(field)


@command("hmget", -3, reads=True)
def hmget(tx: Transaction, name: bytes, *fields: bytes) -> list[bytes | None]:
    """HMGET key field [field ...]."""
    found = Hash(tx, name).values_of(fields)
    return [found.get(field) for field in fields]


@command("hgetall", 2, reads=True)
def hgetall(tx: Transaction, name: bytes) -> dict[bytes, bytes]:
    """HGETALL key."""
    return dict(Hash(tx, name).entries())


@command("hkeys", 2, reads=True)
def hkeys(tx: Transaction, name: bytes) -> list[bytes]:
    """HKEYS key."""
    return [field for field, _ in Hash(tx, name).entries()]


@command("hvals", 2, reads=True)
def hvals(tx: Transaction, name: bytes) -> list[bytes]:
    """HVALS key."""
    return [value for _, value in Hash(tx, name).entries()]


@command("hlen", 2, reads=True)
def hlen(tx: Transaction, name: bytes) -> int:
    """HLEN key."""
    return len(Hash(tx, name))


@command("hexists", 3, reads=True)
def hexists(tx: Transaction, name: bytes, field: bytes) -> bool:
    """HEXISTS key field."""
    return Hash(tx, name).get(field) is not None


@command("hstrlen", 3, reads=True)
def hstrlen(tx: Transaction, name: bytes, field: bytes) -> int:
    """HSTRLEN key field."""
    return len(Hash(tx, name).get(field) or b"")


@command("hdel", -3)
def hdel(tx: Transaction, name: bytes, *fields: bytes) -> int:
    """HDEL key field [field ...]."""
    return Hash(tx, name).remove(*fields)


@command("hincrby", 4)
def hincrby(tx: Transaction, name: bytes, field: bytes, step: bytes) -> int:
    """HINCRBY key field increment."""
    by = integer(step)
    found = Hash(tx, name)
    old = found.values_of([field]).get(field, b"0")
    try:
        number = integer(old) + by
    except RedisError:
        raise RedisError("ERR hash value is not an integer") from None
    if not INTEGER_MIN <= number <= INTEGER_MAX:
        raise RedisError("ERR increment or decrement would overflow")
    found.set(field, b"%d" % number)
    return number


@command("hincrbyfloat", 4)
def hincrbyfloat(tx: Transaction, name: bytes, field: bytes, step: bytes) -> bytes:
    """HINCRBYFLOAT key field increment."""
    if (by := long_double(step)) is None:
        raise RedisError("ERR value is NaN or Infinity")
    found = Hash(tx, name)
    text = found.values_of([field]).get(field, b"0")
    try:
        old = long_double(text)
    except RedisError:
        raise RedisError("ERR hash value is not a float") from None
    value = sum_of(old, by)
    found.set(field, value)
    return value


@command("hrandfield", -2, reads=True)
def hrandfield(tx: Transaction, name: bytes, number: bytes | None = None, *rest: bytes) -> Any:
    """HRANDFIELD key [count [WITHVALUES]]."""
    count = integer(number) if number is not None else 1
    if rest and [one.upper() for one in rest] != [b"WITHVALUES"]:
        raise syntax_error()
    chosen = Hash(tx, name).sample(count)
    if number is None:
        return chosen[0][0] if chosen else None
    return Pairs(chosen) if rest else [field for field, _ in chosen]
