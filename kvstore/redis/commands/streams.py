"""Stream commands that need no consumer group: XADD, XREAD, XRANGE, XTRIM and others."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from kvstore.redis.commands.table import Options, command, integer
from kvstore.redis.commands.waiting import wait_for
from kvstore.redis.errors import RedisError, syntax_error
from kvstore.redis.protocol.replies import NULL_ARRAY, OK, Keyed
from kvstore.redis.storage.missing import each
from kvstore.redis.storage.streams import (
    FIRST_ID,
    LAST_ID,
    State,
    Stream,
    moved,
    pack_id,
    read_id,
    read_interval,
    shown_id,
)
from kvstore.redis.storage.transaction import Transaction


class _Trim(NamedTuple):
    """The options of XADD and XTRIM that say which old entries to remove from a stream.

    Attributes:
        most: The number of entries to keep (``MAXLEN``); None if `oldest` applies instead.
        oldest: The lowest id to keep (``MINID``).
        limit: The maximum number of entries to remove.
    """

    most: int | None
    oldest: bytes
    limit: float

    def apply(self, found: Stream) -> int:
        """Trim the oldest entries of a stream, and return the number removed."""
        if self.most is None:
            gone = found.places(FIRST_ID, moved(self.oldest, -1) or FIRST_ID)[1]
        else:
            gone = len(found) - self.most
        return found.trim(int(min(gone, self.limit)))


def _read_trim(rest: list[bytes]) -> tuple[_Trim | None, bool]:
    """Parse the leading options of XADD or XTRIM, and remove them from `rest`.

    Return the trimming options, if any, and whether NOMKSTREAM was given.
    """
    trim: _Trim | None = None
    must_exist = False
    is_approximate = False
    limit: int | None = None
    while rest:
        name = rest[0].upper()
        if name == b"NOMKSTREAM":
            must_exist = True
            del rest[0]
        elif name in (b"MAXLEN", b"MINID") and len(rest) > 1:
            if trim is not None:
                raise RedisError(
                    "ERR syntax error, MAXLEN and MINID options at the same time are not compatible"
                )
            is_approximate = rest[1] == b"~"
            has_operator = len(rest) > 2 and rest[1] in (b"~", b"=")
            bound_at = 2 if has_operator else 1
            bound = rest[bound_at]
            del rest[: bound_at + 1]
            if name == b"MINID":
                trim = _Trim(most=None, oldest=read_id(bound), limit=float("inf"))
            elif integer(bound) < 0:
                raise RedisError("ERR The MAXLEN argument must be >= 0.")
            else:
                trim = _Trim(most=integer(bound), oldest=FIRST_ID, limit=float("inf"))
        elif name == b"LIMIT" and len(rest) > 1:
            limit = integer(rest[1])
            if limit < 0:
                raise RedisError("ERR The LIMIT argument must be >= 0.")
            del rest[:2]
        else:
            break
    if limit is None:
        return trim, must_exist
    if trim is None:
        raise RedisError(
            "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy"
        )
    if not is_approximate:
        raise RedisError("ERR syntax error, LIMIT cannot be used without the special ~ option")
    return trim._replace(limit=limit or float("inf")), must_exist


def _new_id(wanted: bytes | None, last: bytes, now_ms: int, *, auto_sequence: bool) -> bytes:
    """Return the id that XADD gives to an entry.

    Args:
        wanted: The id that the client asks for, or None to generate an id from the time.
        last: The last id of the stream.
        now_ms: The current Unix time in milliseconds.
        auto_sequence: Whether to generate the sequence number, as for the id ``<ms>-*``.

    Raises:
        RedisError: the id would not be greater than the stream's last id.
    """
    following = moved(last, 1)
    if following is None:
        raise RedisError(
            "ERR The stream has exhausted the last possible ID, unable to add more items"
        )
    if wanted is None:
        return max(pack_id(now_ms, 0), following)
    if auto_sequence and wanted[:8] == last[:8] == following[:8]:
        return following
    if wanted <= last:
        raise RedisError(
            "ERR The ID specified in XADD is equal or smaller than the target stream top item"
        )
    return wanted


@command("xadd", -5)
def xadd(tx: Transaction, name: bytes, *arguments: bytes) -> bytes | None:
    """XADD key [NOMKSTREAM] [MAXLEN | MINID [= | ~] bound [LIMIT n]] * | id field value ...."""
    rest = list(arguments)
    trim, must_exist = _read_trim(rest)
    text, *fields = rest or (b"*",)
    auto_sequence = text.endswith(b"-*")
    wanted = None if text == b"*" else read_id(text.removesuffix(b"-*"))
    if not fields or len(fields) % 2:
        raise RedisError("ERR wrong number of arguments for 'xadd' command")
    if wanted == FIRST_ID and not auto_sequence:
        raise RedisError("ERR The ID specified in XADD must be greater than 0-0")
    found = Stream(tx, name)
    if must_exist and not found.exists:
        return None
    id_ = _new_id(wanted, found.state.last, tx.now_ms, auto_sequence=auto_sequence)
    found.add(id_, fields)
    if trim is not None:
        trim.apply(found)
    return shown_id(id_)


@command("xlen", 2, reads=True)
def xlen(tx: Transaction, name: bytes) -> int:
    """XLEN key."""
    return len(Stream(tx, name))


@command("xdel", -3)
def xdel(tx: Transaction, name: bytes, *ids: bytes) -> int:
    """XDEL key id [id ...]."""
    found = Stream(tx, name)
    return found.remove(*map(read_id, ids)) if found.exists else 0


@command("xtrim", -4)
def xtrim(tx: Transaction, name: bytes, *options: bytes) -> int:
    """XTRIM key MAXLEN | MINID [= | ~] bound [LIMIT count]."""
    rest = list(options)
    trim, must_exist = _read_trim(rest)
    if rest or must_exist:
        raise syntax_error()
    assert trim is not None
    found = Stream(tx, name)
    return trim.apply(found) if found.exists else 0


@command("xsetid", -3)
def xsetid(tx: Transaction, name: bytes, last: bytes, *rest: bytes) -> Any:
    """XSETID key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]."""
    options = Options(rest)
    id_ = read_id(last)
    added = options.value("ENTRIESADDED")
    deleted = options.value("MAXDELETEDID")
    options.end()
    if added is not None and integer(added) < 0:
        raise RedisError("ERR entries_added must be positive")
    if deleted is not None and id_ < read_id(deleted):
        raise RedisError(
            "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id"
        )
    found = Stream(tx, name)
    if not found.exists:
        raise RedisError("ERR no such key")
    newest = found.entries(len(found) - 1)
    state = found.state
    if newest and id_ < newest[0][0]:
        raise RedisError(
            "ERR The ID specified in XSETID is smaller than the target stream top item"
        )
    if newest and added is not None and integer(added) < len(found):
        raise RedisError(
            "ERR The entries_added specified in XSETID is smaller than the target stream length"
        )
    found.state = State(
        id_,
        state.deleted if deleted in (None, b"0-0") else read_id(deleted),
        state.added if added is None else integer(added),
    )
    return OK


def _range(*, reverse: bool) -> Callable[..., Any]:
    def run(tx: Transaction, name: bytes, low: bytes, high: bytes, *rest: bytes) -> Any:
        bounds = read_interval(high, low) if reverse else read_interval(low, high)
        options = Options(rest)
        found = Stream(tx, name)
        count = options.value("COUNT")
        most = len(found) if count is None else max(0, integer(count))
        options.end()
        if found.exists and count is not None and not most:
            return NULL_ARRAY
        start, stop = found.places(*bounds)
        if reverse:
            return found.shown_entries(max(start, stop - most), stop)[::-1]
        return found.shown_entries(start, min(stop, start + most))

    return run


command("xrange", -4, reads=True)(_range(reverse=False))
command("xrevrange", -4, reads=True)(_range(reverse=True))


class Reading(NamedTuple):
    """The arguments of XREAD and XREADGROUP.

    Attributes:
        names: The keys.
        ids: For each key, the id after which to read, as the client sent it.
        most: Maximum number of entries per stream, or 0 for no limit.
        seconds: The blocking timeout. 0 blocks forever, and None does not block.
        group: The consumer group and the consumer; None for XREAD.
        acknowledges: Whether entries count as acknowledged on delivery (NOACK).
    """

    names: list[bytes]
    ids: list[bytes]
    most: int
    seconds: float | None
    group: tuple[bytes, bytes] | None
    acknowledges: bool


def read_arguments(name: str, arguments: Sequence[bytes]) -> Reading:
    """Parse the arguments of XREAD or XREADGROUP from left to right.

    Raises:
        RedisError: the arguments are invalid.
    """
    rest = list(arguments)
    is_group = name == "XREADGROUP"
    most = 0
    seconds = None
    group = None
    acknowledges = False
    while rest:
        option = rest.pop(0).upper()
        if option == b"STREAMS" and rest:
            break
        if option == b"COUNT" and rest:
            most = max(0, integer(rest.pop(0)))
        elif option == b"BLOCK" and rest:
            seconds = _milliseconds(rest.pop(0)) / 1_000
        elif option in (b"GROUP", b"NOACK") and not is_group:
            raise RedisError(
                f"ERR The {option.decode()} option is only supported by XREADGROUP. You called "
                "XREAD instead."
            )
        elif option == b"GROUP" and len(rest) > 1:
            group = rest.pop(0), rest.pop(0)
        elif option == b"NOACK":
            acknowledges = True
        else:
            raise syntax_error()
    if not rest:
        raise syntax_error()
    if len(rest) % 2:
        raise RedisError(
            f"ERR Unbalanced '{name.lower()}' list of streams: for each stream key an ID or "
            f"'{'>' if is_group else '$'}' must be specified."
        )
    if is_group and group is None:
        raise RedisError("ERR Missing GROUP option for XREADGROUP")
    half = len(rest) // 2
    return Reading(rest[:half], rest[half:], most, seconds, group, acknowledges)


def _milliseconds(text: bytes) -> int:
    try:
        time = integer(text)
    except RedisError:
        raise RedisError("ERR timeout is not an integer or out of range") from None
    if time < 0:
        raise RedisError("ERR timeout is negative")
    return time


@command(
    "xread",
    -4,
    finds=lambda arguments: read_arguments("XREAD", arguments).names,
    waits=lambda arguments: read_arguments("XREAD", arguments).seconds,
)
def xread(tx: Transaction, *arguments: bytes) -> Any:
    """XREAD [COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]."""
    reading = read_arguments("XREAD", arguments)
    tx.find_all(reading.names)
    found = [Stream(tx, name) for name in reading.names]
    ids = each(lambda pair: _start_id(*pair), zip(found, reading.ids, strict=True))
    return _read_newer(tx, dict(zip(reading.names, ids, strict=True)), reading)


def _start_id(stream: Stream, text: bytes) -> bytes:
    """Parse an id argument of XREAD, and return the id after which to read."""
    if text == b"$":
        return stream.state.last
    if text == b">":
        raise RedisError(
            "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> "
            "<consumer> option."
        )
    return read_id(text)


def _read_newer(tx: Transaction, after: dict[bytes, bytes], reading: Reading) -> Any:
    """Return each stream's entries after its id in `after`. With BLOCK, wait if there are none."""

    def read(name: bytes) -> list[list[object]]:
        found = Stream(tx, name)
        start, stop = found.places(after[name] + b"\0", LAST_ID)
        return found.shown_entries(start, min(stop, start + (reading.most or stop)))

    by_stream = zip(after, each(read, after), strict=True)
    answer = Keyed((name, entries) for name, entries in by_stream if entries)
    if answer:
        return answer
    if reading.seconds is None:
        return NULL_ARRAY
    return wait_for(
        [*after],
        Stream.kind,
        lambda tx, names: _read_newer(tx, {name: after[name] for name in names}, reading),
    )
