"""Sets."""

from collections.abc import Callable, Sequence
from typing import Any

from kvstore.redis.commands.table import ALL_KEYS, command, count_up_to_limit, counted_keys, integer
from kvstore.redis.errors import RedisError
from kvstore.redis.storage.containers import Set
from kvstore.redis.storage.missing import each
from kvstore.redis.storage.transaction import Transaction


@command("sadd", -3)
def sadd(tx: Transaction, name: bytes, *members: bytes) -> int:
    """SADD key member [member ...]."""
    return Set(tx, name).update(dict.fromkeys(members, b""))


@command("srem", -3)
def srem(tx: Transaction, name: bytes, *members: bytes) -> int:
    """SREM key member [member ...]."""
    return Set(tx, name).remove(*members)


@command("smembers", 2, reads=True)
def smembers(tx: Transaction, name: bytes) -> set[bytes]:
    """SMEMBERS key."""
    return set(Set(tx, name).members())


@command("scard", 2, reads=True)
def scard(tx: Transaction, name: bytes) -> int:
    """SCARD key."""
    return len(Set(tx, name))


@command("sismember", 3, reads=True)
def sismember(tx: Transaction, name: bytes, member: bytes) -> bool:
    """SISMEMBER key member."""
    return Set(tx, name).get(member) is not None


@command("smismember", -3, reads=True)
def smismember(tx: Transaction, name: bytes, *members: bytes) -> list[bool]:
    """SMISMEMBER key member [member ...]."""
    found = Set(tx, name).values_of(members)
    return [member in found for member in members]


@command("spop", -2)
def spop(tx: Transaction, name: bytes, number: bytes | None = None) -> Any:
    """SPOP key [count]."""
    found = Set(tx, name)
    if number is not None and integer(number) < 0:
        raise RedisError("ERR value is out of range, must be positive")
    most = integer(number) if number is not None else 1
    members = {member for member, _ in found.sample(most)}
    found.remove(*members)
    return members if number is not None else next(iter(members), None)


@command("srandmember", -2, reads=True)
def srandmember(tx: Transaction, name: bytes, number: bytes | None = None) -> Any:
    """SRANDMEMBER key [count]."""
    count = integer(number) if number is not None else 1
    members = [member for member, _ in Set(tx, name).sample(count)]
    return members if number is not None else next(iter(members), None)


@command("smove", 4, keys=(1, 2, 1))
def smove(tx: Transaction, source: bytes, target: bytes, member: bytes) -> bool:
    """SMOVE source destination member."""
    if not len(Set(tx, source)):
        return False
    Set(tx, target)  # raises WRONGTYPE before the member is removed
    if not Set(tx, source).remove(member):
        return False
    Set(tx, target).set(member, b"")
    return True


def _combined(tx: Transaction, names: Sequence[bytes], combine: Callable[..., Any]) -> set[bytes]:
    tx.find_all(names)
    return set(combine(*each(lambda name: set(Set(tx, name).members()), names)))


def _register(name: str, combine: Callable[..., Any]) -> None:
    def read(tx: Transaction, *names: bytes) -> set[bytes]:
        return _combined(tx, names, combine)

    def store(tx: Transaction, target: bytes, *names: bytes) -> int:
        members = _combined(tx, names, combine)
        tx.find(target)
        tx.delete(target)
        sadd(tx, target, *members)
        return len(members)

    command(name, -2, keys=ALL_KEYS, reads=True)(read)
    command(f"{name}store", -3, keys=ALL_KEYS)(store)


_register("sinter", set.intersection)
_register("sunion", set.union)
_register("sdiff", set.difference)


@command(
    "sintercard",
    -3,
    finds=counted_keys(0, too_many="ERR Number of keys can't be greater than number of args"),
    reads=True,
)
def sintercard(tx: Transaction, keys: bytes, *rest: bytes) -> int:
    """SINTERCARD numkeys key [key ...] [LIMIT limit]."""
    return count_up_to_limit(keys, rest, lambda names: len(_combined(tx, names, set.intersection)))
