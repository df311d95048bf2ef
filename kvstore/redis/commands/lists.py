"""List commands, including the blocking ones such as BRPOP."""

from collections.abc import Callable, Sequence
from itertools import groupby
from typing import Any

from kvstore.redis.commands.table import (
    Options,
    bounds,
    command,
    counted_keys,
    integer,
    keys_to_pop,
    seconds_at,
)
from kvstore.redis.commands.waiting import wait_for, wait_to_pop
from kvstore.redis.errors import RedisError, syntax_error
from kvstore.redis.protocol.replies import NULL_ARRAY, OK
from kvstore.redis.storage.containers import List
from kvstore.redis.storage.transaction import Transaction


def _push(*, left: bool, must_exist: bool = False) -> Callable[..., int]:
    def run(tx: Transaction, name: bytes, *items: bytes) -> int:
        found = List(tx, name)
        if len(found) or not must_exist:
            if left:
                found.add(0, items[::-1])
            else:
                found.add(len(found), items)
        return len(found)

    return run


command("lpush", -3)(_push(left=True))
command("rpush", -3)(_push(left=False))
command("lpushx", -3)(_push(left=True, must_exist=True))
command("rpushx", -3)(_push(left=False, must_exist=True))


def _pop_items(tx: Transaction, name: bytes, number: int, *, left: bool) -> list[bytes]:
    """Pop up to `number` items from one end of a list, and return them in the order popped."""
    found = List(tx, name)
    if left:
        return found.pop(0, number)
    start = max(0, len(found) - number)
    return found.pop(start, min(number, len(found)))[::-1]


def _pop(*, left: bool) -> Callable[..., Any]:
    def run(tx: Transaction, name: bytes, number: bytes | None = None) -> Any:
        if number is None:
            return next(iter(_pop_items(tx, name, 1, left=left)), None)
        if integer(number) < 0:
            raise RedisError("ERR value is out of range, must be positive")
        if not len(List(tx, name)):
            return NULL_ARRAY
        return _pop_items(tx, name, integer(number), left=left)

    return run


command("lpop", -2)(_pop(left=True))
command("rpop", -2)(_pop(left=False))


@command("llen", 2, reads=True)
def llen(tx: Transaction, name: bytes) -> int:
    """LLEN key."""
    return len(List(tx, name))


@command("lrange", 4, reads=True)
def lrange(tx: Transaction, name: bytes, start: bytes, stop: bytes) -> list[bytes]:
    """LRANGE key start stop."""
    found = List(tx, name)
    return found.items(*bounds(start, stop, len(found)))


@command("lindex", 3, reads=True)
def lindex(tx: Transaction, name: bytes, index: bytes) -> bytes | None:
    """LINDEX key index."""
    found = List(tx, name)
    at = integer(index)
    at = at + len(found) if at < 0 else at
    return next(iter(found.items(at, at + 1)), None) if at >= 0 else None


@command("lset", 4)
def lset(tx: Transaction, name: bytes, index: bytes, item: bytes) -> Any:
    """LSET key index element."""
    found = List(tx, name)
    at = integer(index)
    if not len(found):
        raise RedisError("ERR no such key")
    at = at + len(found) if at < 0 else at
    if not 0 <= at < len(found):
        raise RedisError("ERR index out of range")
    found.splice(at, 1, [(b"", item)])
    return OK


@command("linsert", 5)
def linsert(tx: Transaction, name: bytes, where: bytes, pivot: bytes, item: bytes) -> int:
    """LINSERT key BEFORE | AFTER pivot element."""
    if where.upper() not in (b"BEFORE", b"AFTER"):
        raise syntax_error()
    found = List(tx, name)
    if not len(found):
        return 0
    positions = found.search(pivot, 1, backward=False)
    if not positions:
        return -1
    at = positions[0] + 1 if where.upper() == b"AFTER" else positions[0]
    found.add(at, [item])
    return len(found)


@command("lrem", 4)
def lrem(tx: Transaction, name: bytes, number: bytes, item: bytes) -> int:
    """LREM key count element."""
    found = List(tx, name)
    count = integer(number)
    positions = sorted(found.search(item, abs(count), backward=count < 0), reverse=True)
    # From the tail, so that the other positions stay valid. Adjacent matches share one splice.
    for _, adjacent in groupby(enumerate(positions), key=sum):
        run = [position for _, position in adjacent]
        found.splice(run[-1], len(run))
    return len(positions)


@command("ltrim", 4)
def ltrim(tx: Transaction, name: bytes, start: bytes, stop: bytes) -> Any:
    """LTRIM key start stop."""
    found = List(tx, name)
    first, last = bounds(start, stop, len(found))
    if first >= last:
        tx.delete(name)
        return OK
    if last < len(found):
        found.splice(last, len(found) - last)
    if first:
        found.splice(0, first)
    return OK


@command("lpos", -3, reads=True)
def lpos(tx: Transaction, name: bytes, item: bytes, *rest: bytes) -> Any:
    """LPOS key element [RANK rank] [COUNT count] [MAXLEN len]."""
    options = Options(rest)
    rank = integer(options.value_or("RANK", b"1"))
    number = options.value("COUNT")
    most = integer(options.value_or("MAXLEN", b"0"))
    options.end()
    if not rank:
        raise RedisError(
            "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... "
            "or use negative to start from the end of the list"
        )
    if number is not None and integer(number) < 0:
        raise RedisError("ERR COUNT can't be negative")
    if most < 0:
        raise RedisError("ERR MAXLEN can't be negative")
    skipped = abs(rank) - 1
    count = 1 if number is None else integer(number)
    matches = skipped + count if count else 0
    found = List(tx, name).search(item, matches, backward=rank < 0, within=most)[skipped:]
    if number is None:
        return found[0] if found else None
    return found


def _is_left(side: bytes) -> bool:
    if side.upper() not in (b"LEFT", b"RIGHT"):
        raise syntax_error()
    return side.upper() == b"LEFT"


@command("lmove", 5, keys=(1, 2, 1))
def lmove(tx: Transaction, source: bytes, target: bytes, where: bytes, to: bytes) -> bytes | None:
    """LMOVE source destination LEFT | RIGHT LEFT | RIGHT."""
    from_left = _is_left(where)
    to_left = _is_left(to)
    if not len(List(tx, source)):
        return None
    List(tx, target)  # raises WRONGTYPE before an item is popped
    popped = _pop_items(tx, source, 1, left=from_left)
    found = List(tx, target)
    found.add(0 if to_left else len(found), popped)
    return popped[0]


@command("rpoplpush", 3, keys=(1, 2, 1))
def rpoplpush(tx: Transaction, source: bytes, target: bytes) -> bytes | None:
    """RPOPLPUSH source destination."""
    return lmove(tx, source, target, b"RIGHT", b"LEFT")  # type: ignore[no-any-return]


@command("lmpop", -4, finds=counted_keys(0))
def lmpop(tx: Transaction, keys: bytes, *rest: bytes) -> Any:
    """LMPOP numkeys key [key ...] LEFT | RIGHT [COUNT count]."""
    names, side, number = keys_to_pop(keys, rest)
    left = _is_left(side)
    for name in names:
        if popped := _pop_items(tx, name, number, left=left):
            return [name, popped]
    return NULL_ARRAY


# -- blocking commands -------------------------------------------------------------------


def _blocking_pop(*, left: bool) -> Callable[..., Any]:
    def pop_first(tx: Transaction, names: Sequence[bytes]) -> Any:
        for name in tx.one_by_one(names):
            if popped := _pop_items(tx, name, 1, left=left):
                return [name, popped[0]]
        return wait_for(names, List.kind, pop_first)

    def run(tx: Transaction, *arguments: bytes) -> Any:
        return pop_first(tx, arguments[:-1])

    return run


command("blpop", -3, keys=(1, -2, 1), waits=seconds_at(-1))(_blocking_pop(left=True))
command("brpop", -3, keys=(1, -2, 1), waits=seconds_at(-1))(_blocking_pop(left=False))


@command("blmove", 6, keys=(1, 2, 1), waits=seconds_at(-1))
def blmove(tx: Transaction, source: bytes, *rest: bytes) -> Any:
    """BLMOVE source destination LEFT | RIGHT LEFT | RIGHT timeout."""
    moved = lmove(tx, source, *rest[:3])
    if moved is not None:
        return moved
    return wait_for([source], List.kind, lambda tx, _: blmove(tx, source, *rest))


@command("brpoplpush", 4, keys=(1, 2, 1), waits=seconds_at(-1))
def brpoplpush(tx: Transaction, source: bytes, target: bytes, timeout: bytes) -> Any:
    """BRPOPLPUSH source destination timeout."""
    return blmove(tx, source, target, b"RIGHT", b"LEFT", timeout)


@command("blmpop", -5, finds=counted_keys(1), waits=seconds_at(0))
def blmpop(tx: Transaction, timeout: bytes, keys: bytes, *rest: bytes) -> Any:
    """BLMPOP timeout numkeys key [key ...] LEFT | RIGHT [COUNT count]."""
    popped = lmpop(tx, keys, *rest)
    return popped if popped is not NULL_ARRAY else wait_to_pop(List.kind, lmpop, keys, rest)
