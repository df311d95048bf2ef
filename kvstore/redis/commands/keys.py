"""Commands for keys of any type: existence, deletion, time to live, renaming and copying."""

from collections.abc import Callable
from random import Random
from typing import Any

from kvstore.common.redis_keys import Collection, Head
from kvstore.redis.commands.strings import UNIX_MS_MAX, kind_of, store, text_at
from kvstore.redis.commands.table import ALL_KEYS, INTEGER_MIN, NO_KEYS, Options, command, integer
from kvstore.redis.errors import RedisError, syntax_error
from kvstore.redis.protocol.patterns import literal_prefix, matcher
from kvstore.redis.protocol.replies import OK, Status
from kvstore.redis.storage.containers import KINDS
from kvstore.redis.storage.transaction import Transaction


@command("del", -2, keys=ALL_KEYS, joined=sum)
def delete(tx: Transaction, *names: bytes) -> int:
    """DEL key [key ...]."""
    heads = dict(zip(names, tx.find_all(names), strict=True))
    existing = [name for name, head in heads.items() if head is not None]
    for name in existing:
        tx.delete(name)
    return len(existing)


command("unlink", -2, keys=ALL_KEYS, joined=sum)(delete)


@command("exists", -2, keys=ALL_KEYS, reads=True, joined=sum)
def exists(tx: Transaction, *names: bytes) -> int:
    """EXISTS key [key ...]."""
    return sum(head is not None for head in tx.find_all(names))


command("touch", -2, keys=ALL_KEYS, reads=True, joined=sum)(exists)


@command("keys", 2, keys=NO_KEYS, reads=True)
def keys(tx: Transaction, pattern: bytes) -> list[bytes]:
    """KEYS pattern, inside a MULTI or script. Elsewhere the session handles this command."""
    match = matcher(pattern)
    return [name for name in tx.names(literal_prefix(pattern)) if match(name)]


@command("dbsize", 1, keys=NO_KEYS, reads=True)
def dbsize(tx: Transaction) -> int:
    """DBSIZE, inside a MULTI or script."""
    return len(tx.names(b""))


@command("randomkey", 1, keys=NO_KEYS, reads=True)
def randomkey(tx: Transaction) -> bytes | None:
    """RANDOMKEY, inside a MULTI or script."""
    return Random(tx.seed).choice(tx.names(b"") or [None])


@command("type", 2, reads=True)
def type_(tx: Transaction, name: bytes) -> Status:
    """TYPE key."""
    return Status(kind_of(tx.find(name)))


def _expire(name: str, unit_ms: int, *, absolute: bool) -> Callable[..., bool]:
    def run(tx: Transaction, key: bytes, time: bytes, *rest: bytes) -> bool:
        options = Options(rest)
        only_without = options.flag("NX")
        only_with = options.flag("XX")
        only_later = options.flag("GT")
        only_earlier = options.flag("LT")
        if options.rest:
            raise RedisError(f"ERR Unsupported option {options.rest[0].decode(errors='replace')}")
        if only_without and (only_with or only_later or only_earlier):
            raise RedisError("ERR NX and XX, GT or LT options at the same time are not compatible")
        if only_later and only_earlier:
            raise RedisError("ERR GT and LT options at the same time are not compatible")
        given = integer(time) * unit_ms
        at = given if absolute else given + tx.now_ms
        if given < INTEGER_MIN or at > UNIX_MS_MAX:
            raise RedisError(f"ERR invalid expire time in '{name}' command")
        head = tx.find(key)
        if head is None:
            return False
        if given > 0 and not absolute:
            tx.check_time()
        old = head.expires_at_ms
        if (
            (only_without and old)
            or (only_with and not old)
            or (only_later and (not old or at <= old))
            or (only_earlier and old and at >= old)
        ):
            return False
        if given <= 0 or tx.has_passed(at):
            tx.delete(key)
        else:
            tx.put(key, Head(head.value, at))
        return True

    return run


command("expire", -3)(_expire("expire", 1_000, absolute=False))
command("pexpire", -3)(_expire("pexpire", 1, absolute=False))
command("expireat", -3)(_expire("expireat", 1_000, absolute=True))
command("pexpireat", -3)(_expire("pexpireat", 1, absolute=True))


@command("persist", 2)
def persist(tx: Transaction, name: bytes) -> bool:
    """PERSIST key."""
    head = tx.find(name)
    if head is None or not head.expires_at_ms:
        return False
    tx.put(name, Head(head.value))
    return True


def _ttl(unit_ms: int, *, absolute: bool) -> Callable[..., int]:
    def run(tx: Transaction, name: bytes) -> int:
        head = tx.find(name)
        if head is None:
            return -2
        if not head.expires_at_ms:
            return -1
        time_ms = head.expires_at_ms if absolute else max(0, head.expires_at_ms - tx.now_ms)
        return (time_ms + unit_ms // 2) // unit_ms

    return run


command("ttl", 2, reads=True)(_ttl(1_000, absolute=False))
command("pttl", 2, reads=True)(_ttl(1, absolute=False))
command("expiretime", 2, reads=True)(_ttl(1_000, absolute=True))
command("pexpiretime", 2, reads=True)(_ttl(1, absolute=True))


@command("rename", 3, keys=(1, 2, 1))
def rename(tx: Transaction, old: bytes, new: bytes) -> Any:
    """RENAME key newkey."""
    head = tx.find(old)
    if head is None:
        raise RedisError("ERR no such key")
    if old != new:
        tx.delete(old)
        tx.put(new, Head(head.value, head.expires_at_ms))
        tx.filled[new] = None
        if type(head.value) is Collection and head.value.id:
            tx.owners[head.value.id] = new
    return OK


@command("renamenx", 3, keys=(1, 2, 1))
def renamenx(tx: Transaction, old: bytes, new: bytes) -> bool:
    """RENAMENX key newkey."""
    if tx.find(old) is None:
        raise RedisError("ERR no such key")
    if tx.find(new) is not None:
        return False
    rename(tx, old, new)
    return True


@command("copy", -3, keys=(1, 2, 1))
def copy(tx: Transaction, source: bytes, target: bytes, *rest: bytes) -> bool:
    """COPY source destination [REPLACE]."""
    options = Options(rest)
    replace = options.flag("REPLACE")
    number = options.value("DB")
    options.end()
    if number is not None:
        integer(number)
        raise RedisError("ERR COPY cannot use DB: each database is stored on its own nodes")
    head = tx.find(source)
    if source == target:
        raise RedisError("ERR source and destination objects are the same")
    if head is None or (tx.find(target) is not None and not replace):
        return False
    tx.delete(target)
    if kind_of(head) == "string":
        store(tx, target, text_at(tx, source) or b"", head.expires_at_ms)
    else:
        kind = KINDS[kind_of(head)]
        kind(tx, target).copy(kind(tx, source))
    return True


@command("object", -2, keys=(2, 2, 1), reads=True)
def object_(tx: Transaction, what: bytes, *rest: bytes) -> Any:
    """OBJECT ENCODING | REFCOUNT | IDLETIME | FREQ key."""
    if len(rest) != 1:
        raise syntax_error()
    head = tx.find(rest[0])
    if head is None:
        return None
    match what.upper():
        case b"ENCODING":
            return b"embstr" if kind_of(head) == "string" else b"listpack"
        case b"REFCOUNT":
            return 1
        case b"IDLETIME":
            return 0
        case b"FREQ":
            raise RedisError(
                "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please "
                "note that when switching between policies at runtime LRU and LFU data will take "
                "some time to adjust."
            )
        case _:
            raise syntax_error()
