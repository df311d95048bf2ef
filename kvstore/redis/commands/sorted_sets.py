"""Sorted sets."""

import math
import operator
from collections.abc import Callable, Sequence
from typing import Any

from kvstore.redis.commands.table import (
    Options,
    bounds,
    command,
    count_up_to_limit,
    counted_keys,
    integer,
    keys_to_pop,
    real,
    seconds_at,
)
from kvstore.redis.commands.waiting import wait_for, wait_to_pop
from kvstore.redis.errors import RedisError, WrongKind, syntax_error
from kvstore.redis.protocol.replies import NULL_ARRAY, Pairs
from kvstore.redis.storage.containers import Set, SortedSet, pack_score, unpack_score
from kvstore.redis.storage.missing import each
from kvstore.redis.storage.transaction import Transaction

Ranked = list[tuple[bytes, float]]


@command("zadd", -4)
def zadd(tx: Transaction, name: bytes, *arguments: bytes) -> Any:
    """ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]."""
    flags = set()
    rest = list(arguments)
    while rest and rest[0].upper() in (b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"):
        flags.add(rest.pop(0).upper())
    if not rest or len(rest) % 2:
        raise syntax_error()
    if {b"NX", b"XX"} <= flags:
        raise RedisError("ERR XX and NX options at the same time are not compatible")
    if len(flags & {b"NX", b"GT", b"LT"}) > 1:
        raise RedisError("ERR GT, LT, and/or NX options at the same time are not compatible")
    increments = b"INCR" in flags
    if increments and len(rest) > 2:
        raise RedisError("ERR INCR option supports a single increment-element pair")
    scores = [real(text) for text in rest[::2]]
    found = SortedSet(tx, name)
    known = found.scores(rest[1::2])
    wanted: dict[bytes, float | None] = {}
    changed = 0
    for score, member in zip(scores, rest[1::2], strict=True):
        old = known.get(member)
        if increments and old is not None:
            score = _checked_sum(old, score)
        if not _is_refused(flags, old, score):
            if score != old:
                changed += 1
            known[member] = score
            wanted[member] = score
    new = found.update(wanted)
    if increments:
        return wanted.get(rest[1])
    return changed if b"CH" in flags else new


def _is_refused(flags: set[bytes], old: float | None, score: float) -> bool:
    """Whether a ZADD flag (NX, XX, GT or LT) prevents setting a member to this score."""
    if old is None:
        return b"XX" in flags
    return b"NX" in flags or (b"GT" in flags and score <= old) or (b"LT" in flags and score >= old)


def _checked_sum(old: float, step: float) -> float:
    total = old + step
    if math.isnan(total):
        raise RedisError("ERR resulting score is not a number (NaN)")
    return total


@command("zincrby", 4)
def zincrby(tx: Transaction, name: bytes, step: bytes, member: bytes) -> Any:
    """ZINCRBY key increment member."""
    return zadd(tx, name, b"INCR", step, member)


@command("zrem", -3)
def zrem(tx: Transaction, name: bytes, *members: bytes) -> int:
    """ZREM key member [member ...]."""
    return SortedSet(tx, name).remove(*members)


@command("zcard", 2, reads=True)
def zcard(tx: Transaction, name: bytes) -> int:
    """ZCARD key."""
    return len(SortedSet(tx, name))


@command("zscore", 3, reads=True)
def zscore(tx: Transaction, name: bytes, member: bytes) -> float | None:
    """ZSCORE key member."""
    return SortedSet(tx, name).score(member)


@command("zmscore", -3, reads=True)
def zmscore(tx: Transaction, name: bytes, *members: bytes) -> list[float | None]:
    """ZMSCORE key member [member ...]."""
    found = SortedSet(tx, name).scores(members)
    return [found.get(member) for member in members]


def _rank(*, reverse: bool) -> Callable[..., Any]:
    def run(tx: Transaction, name: bytes, member: bytes, *rest: bytes) -> Any:
        options = Options(rest)
        with_score = options.flag("WITHSCORE")
        options.end()
        found = SortedSet(tx, name)
        rank = found.rank(member)
        if rank is None:
            return NULL_ARRAY if with_score else None
        rank = len(found) - 1 - rank if reverse else rank
        return [rank, found.score(member)] if with_score else rank

    return run


command("zrank", -3, reads=True)(_rank(reverse=False))
command("zrevrank", -3, reads=True)(_rank(reverse=True))


# -- ranges ------------------------------------------------------------------------------


def _open(tx: Transaction, name: bytes, by: str, *bounds: bytes) -> SortedSet:
    """Validate the bounds of a range query, and return the sorted set at the key `name`.

    `by` is the kind of the bounds: "index", "score", or "text" (lexicographic).

    Raises:
        RedisError: a bound is invalid. As in Redis, this is checked before the key's type.
    """
    for text in bounds:
        if by == "index":
            integer(text)
        elif by == "score":
            try:
                real(text.removeprefix(b"("))
            except RedisError:
                raise RedisError("ERR min or max is not a float") from None
        elif text not in (b"-", b"+") and text[:1] not in (b"[", b"("):
            raise RedisError("ERR min or max not valid string range item")
    return SortedSet(tx, name)


def _score_position(found: SortedSet, text: bytes, *, is_upper: bool) -> int:
    """Convert a score bound, such as ``5`` or ``(5``, to a slice index into the sorted set `found`.

    The index is the end of the slice if `is_upper` is true, and otherwise its start.
    """
    is_exclusive = text.startswith(b"(")
    score = real(text.removeprefix(b"("))
    if is_exclusive != is_upper:  # after all members with this score
        if score == math.inf:
            return len(found)
        score = math.nextafter(score, math.inf)
    return found.position(pack_score(score))


def _text_position(found: SortedSet, text: bytes, *, is_upper: bool) -> int:
    """Convert a lexicographic bound, such as ``[a``, to a slice index into the sorted set `found`.

    The index is the end of the slice if `is_upper` is true, and otherwise its start. Redis defines
    such ranges only for sets in which all members have the same score.
    """
    if text in (b"-", b"+"):
        return len(found) if text == b"+" else 0
    is_exclusive = text.startswith(b"(")
    bound = text[1:]
    if is_exclusive != is_upper:  # after the member that equals the bound
        bound += b"\0"
    first = found.ranked(0, 1)
    last = found.ranked(len(found) - 1)
    if first and first[0][1] != last[0][1]:  # scores differ, so members are not in lexical order
        members = [member for member, _ in found.ranked()]
        return next((at for at, member in enumerate(members) if member >= bound), len(found))
    return found.position(pack_score(first[0][1]) + bound) if first else 0


def _positions(found: SortedSet, by: str, low: bytes, high: bytes) -> tuple[int, int]:
    if by == "index":
        return bounds(low, high, len(found))
    position_of = _score_position if by == "score" else _text_position
    start = position_of(found, low, is_upper=False)
    stop = position_of(found, high, is_upper=True)
    return start, max(start, stop)


def _range(
    found: SortedSet, by: str, low: bytes, high: bytes, *, reverse: bool, limit: Sequence[bytes]
) -> Ranked:
    """Return the members of a sorted set from the bound `low` to `high`, with their scores.

    Args:
        found: The sorted set.
        by: The kind of the bounds: "index", "score", or "text" (lexicographic).
        low: The lower bound, as the client sent it.
        high: The upper bound, as the client sent it.
        reverse: Whether the order is descending.
        limit: The offset and the count of the LIMIT option; empty without that option.
    """
    start, stop = _positions(found, by, low, high)
    if reverse and by == "index":
        start, stop = len(found) - stop, len(found) - start
    if limit:
        skip = integer(limit[0])
        most = integer(limit[1])
        if skip < 0:
            return []
        if reverse:
            stop -= skip
            start = start if most < 0 else max(start, stop - most)
        else:
            start += skip
            stop = stop if most < 0 else min(stop, start + most)
    ranked = found.ranked(start, stop)
    return ranked[::-1] if reverse else ranked


def _shown(ranked: Ranked, *, with_scores: bool) -> Any:
    return Pairs(ranked) if with_scores else [member for member, _ in ranked]


def _read_range(
    tx: Transaction, name: bytes, low: bytes, high: bytes, rest: Sequence[bytes]
) -> tuple[Ranked, bool]:
    options = Options(rest)
    if options.flag("BYSCORE"):
        by = "score"
    elif options.flag("BYLEX"):
        by = "text"
    else:
        by = "index"
    reverse = options.flag("REV")
    limit = options.values("LIMIT", 2) or ()
    with_scores = options.flag("WITHSCORES")
    options.end()
    if limit and by == "index":
        raise RedisError(
            "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX"
        )
    if with_scores and by == "text":
        raise RedisError("ERR syntax error, WITHSCORES not supported in combination with BYLEX")
    if reverse and by != "index":
        low, high = high, low
    found = _open(tx, name, by, low, high)
    return _range(found, by, low, high, reverse=reverse, limit=limit), with_scores


@command("zrange", -4, reads=True)
def zrange(tx: Transaction, name: bytes, low: bytes, high: bytes, *rest: bytes) -> Any:
    """ZRANGE key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]."""
    ranked, with_scores = _read_range(tx, name, low, high, rest)
    return _shown(ranked, with_scores=with_scores)


@command("zrangestore", -5, keys=(1, 2, 1))
def zrangestore(
    tx: Transaction, target: bytes, name: bytes, low: bytes, high: bytes, *rest: bytes
) -> int:
    """ZRANGESTORE dst src min max [BYSCORE | BYLEX] [REV] [LIMIT offset count]."""
    ranked, with_scores = _read_range(tx, name, low, high, rest)
    if with_scores:
        raise syntax_error()
    return _store(tx, target, dict(ranked))


def _legacy_range(by: str, *, reverse: bool) -> Callable[..., Any]:
    def run(tx: Transaction, name: bytes, low: bytes, high: bytes, *rest: bytes) -> Any:
        options = Options(rest)
        with_scores = by != "text" and options.flag("WITHSCORES")
        limit = () if by == "index" else options.values("LIMIT", 2) or ()
        options.end()
        if reverse and by != "index":
            low, high = high, low
        found = _open(tx, name, by, low, high)
        ranked = _range(found, by, low, high, reverse=reverse, limit=limit)
        return _shown(ranked, with_scores=with_scores)

    return run


command("zrevrange", -4, reads=True)(_legacy_range("index", reverse=True))
command("zrangebyscore", -4, reads=True)(_legacy_range("score", reverse=False))
command("zrevrangebyscore", -4, reads=True)(_legacy_range("score", reverse=True))
command("zrangebylex", -4, reads=True)(_legacy_range("text", reverse=False))
command("zrevrangebylex", -4, reads=True)(_legacy_range("text", reverse=True))


def _count(by: str) -> Callable[..., int]:
    def run(tx: Transaction, name: bytes, low: bytes, high: bytes) -> int:
        start, stop = _positions(_open(tx, name, by, low, high), by, low, high)
        return stop - start

    return run


command("zcount", 4, reads=True)(_count("score"))
command("zlexcount", 4, reads=True)(_count("text"))


def _remove_range(by: str) -> Callable[..., int]:
    def run(tx: Transaction, name: bytes, low: bytes, high: bytes) -> int:
        found = _open(tx, name, by, low, high)
        start, stop = _positions(found, by, low, high)
        return found.remove(*[member for member, _ in found.ranked(start, stop)])

    return run


command("zremrangebyrank", 4)(_remove_range("index"))
command("zremrangebyscore", 4)(_remove_range("score"))
command("zremrangebylex", 4)(_remove_range("text"))


# -- popping members ---------------------------------------------------------------------


def _pop_members(tx: Transaction, name: bytes, number: int, *, highest: bool) -> Ranked:
    found = SortedSet(tx, name)
    start = max(0, len(found) - number) if highest else 0
    ranked = found.ranked(start, start + number)
    found.remove(*[member for member, _ in ranked])
    return ranked[::-1] if highest else ranked


def _pop(*, highest: bool) -> Callable[..., Any]:
    def run(tx: Transaction, name: bytes, number: bytes | None = None) -> Any:
        if number is not None and integer(number) < 0:
            raise RedisError("ERR value is out of range, must be positive")
        ranked = _pop_members(
            tx, name, integer(number) if number is not None else 1, highest=highest
        )
        return Pairs(ranked) if number is not None else [part for pair in ranked for part in pair]

    return run


command("zpopmin", -2)(_pop(highest=False))
command("zpopmax", -2)(_pop(highest=True))


def _blocking_pop(*, highest: bool) -> Callable[..., Any]:
    def pop_first(tx: Transaction, names: Sequence[bytes]) -> Any:
        for name in tx.one_by_one(names):
            if ranked := _pop_members(tx, name, 1, highest=highest):
                return [name, *ranked[0]]
        return wait_for(names, SortedSet.kind, pop_first)

    def run(tx: Transaction, *arguments: bytes) -> Any:
        return pop_first(tx, arguments[:-1])

    return run


command("bzpopmin", -3, keys=(1, -2, 1), waits=seconds_at(-1))(_blocking_pop(highest=False))
command("bzpopmax", -3, keys=(1, -2, 1), waits=seconds_at(-1))(_blocking_pop(highest=True))


@command("zmpop", -4, finds=counted_keys(0))
def zmpop(tx: Transaction, keys: bytes, *rest: bytes) -> Any:
    """ZMPOP numkeys key [key ...] MIN | MAX [COUNT count]."""
    names, side, number = keys_to_pop(keys, rest)
    if side not in (b"MIN", b"MAX"):
        raise syntax_error()
    for name in names:
        if ranked := _pop_members(tx, name, number, highest=side == b"MAX"):
            return [name, [list(pair) for pair in ranked]]
    return NULL_ARRAY


@command("bzmpop", -5, finds=counted_keys(1), waits=seconds_at(0))
def bzmpop(tx: Transaction, timeout: bytes, keys: bytes, *rest: bytes) -> Any:
    """BZMPOP timeout numkeys key [key ...] MIN | MAX [COUNT count]."""
    popped = zmpop(tx, keys, *rest)
    return popped if popped is not NULL_ARRAY else wait_to_pop(SortedSet.kind, zmpop, keys, rest)


@command("zrandmember", -2, reads=True)
def zrandmember(tx: Transaction, name: bytes, number: bytes | None = None, *rest: bytes) -> Any:
    """ZRANDMEMBER key [count [WITHSCORES]]."""
    count = integer(number) if number is not None else 1
    options = Options(rest)
    with_scores = options.flag("WITHSCORES")
    options.end()
    chosen = [
        (member, unpack_score(packed)) for member, packed in SortedSet(tx, name).sample(count)
    ]
    if number is None:
        return chosen[0][0] if chosen else None
    return _shown(chosen, with_scores=with_scores)


# -- union, intersection and difference --------------------------------------------------


def _scores_of(tx: Transaction, name: bytes) -> dict[bytes, float]:
    try:
        return dict(SortedSet(tx, name).ranked())
    except WrongKind:
        return dict.fromkeys(Set(tx, name).members(), 1.0)


def _store(tx: Transaction, target: bytes, scores: dict[bytes, float]) -> int:
    tx.find(target)
    tx.delete(target)
    if scores:
        SortedSet(tx, target).update(scores)
    return len(scores)


def _combined(
    tx: Transaction, how: str, names: Sequence[bytes], options: Options
) -> dict[bytes, float]:
    tx.find_all(names)
    parts = each(lambda name: _scores_of(tx, name), names)
    weights = [1.0] * len(names)
    join: Callable[[float, float], float] = operator.add
    if how != "diff":
        given = options.values("WEIGHTS", len(names))
        try:
            weights = weights if given is None else [real(weight) for weight in given]
        except RedisError:
            raise RedisError("ERR weight value is not a float") from None
        aggregate = options.value_or("AGGREGATE", b"SUM").upper()
        if aggregate not in (b"SUM", b"MIN", b"MAX"):
            raise syntax_error()
        if aggregate != b"SUM":
            join = min if aggregate == b"MIN" else max
    total = {member: _zero_if_nan(score * weights[0]) for member, score in parts[0].items()}
    for part, weight in zip(parts[1:], weights[1:], strict=True):
        if how == "diff":
            total = {m: score for m, score in total.items() if m not in part}
            continue
        weighted = {member: _zero_if_nan(score * weight) for member, score in part.items()}
        both = {
            m: _zero_if_nan(join(total[m], weighted[m])) for m in total.keys() & weighted.keys()
        }
        total = both if how == "inter" else total | weighted | both
    return total


def _zero_if_nan(score: float) -> float:
    return 0.0 if math.isnan(score) else score


def _keys_to_combine(name: str, at: int = 0) -> Callable[[Sequence[bytes]], list[bytes]]:
    too_few = f"ERR at least 1 input key is needed for '{name}' command"
    return counted_keys(at, before=at, too_few=too_few)


def _register(how: str) -> None:
    def read(tx: Transaction, keys: bytes, *rest: bytes) -> Any:
        options = Options(rest[integer(keys) :])
        with_scores = options.flag("WITHSCORES")
        scores = _combined(tx, how, rest[: integer(keys)], options)
        options.end()
        ranked = sorted(scores.items(), key=lambda pair: (pair[1], pair[0]))
        return _shown(ranked, with_scores=with_scores)

    def store(tx: Transaction, target: bytes, keys: bytes, *rest: bytes) -> int:
        options = Options(rest[integer(keys) :])
        scores = _combined(tx, how, rest[: integer(keys)], options)
        options.end()
        return _store(tx, target, scores)

    command(f"z{how}", -3, finds=_keys_to_combine(f"z{how}"), reads=True)(read)
    command(f"z{how}store", -4, finds=_keys_to_combine(f"z{how}store", 1))(store)


_register("union")
_register("inter")
_register("diff")


@command("zintercard", -3, finds=_keys_to_combine("zintercard"), reads=True)
def zintercard(tx: Transaction, keys: bytes, *rest: bytes) -> int:
    """ZINTERCARD numkeys key [key ...] [LIMIT limit]."""
    return count_up_to_limit(
        keys, rest, lambda names: len(_combined(tx, "inter", names, Options(())))
    )
