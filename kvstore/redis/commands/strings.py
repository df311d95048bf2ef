"""String commands, including counters such as INCR."""

from typing import Any, Final

from kvstore.cluster.limits import VALUE_BYTES_MAX
from kvstore.common.redis_keys import Head
from kvstore.redis.commands.decimals import long_double, sum_of
from kvstore.redis.commands.table import (
    ALL_KEYS,
    INTEGER_MAX,
    INTEGER_MIN,
    Options,
    command,
    integer,
)
from kvstore.redis.errors import RedisError, not_an_integer, syntax_error
from kvstore.redis.protocol.replies import OK
from kvstore.redis.storage.containers import LongString
from kvstore.redis.storage.missing import each
from kvstore.redis.storage.transaction import Transaction

RECORD_BYTES_MAX: Final = VALUE_BYTES_MAX - 5
"""Maximum length of a string that is stored in a single record."""

STRING_BYTES_MAX: Final = 64 * 1_048_576
"""Maximum length of a string. Each change rewrites all of it while other clients wait."""

PIECE_BYTES: Final = 524_288
"""The length of the pieces of a string that is too long for one record."""


UNIX_MS_MAX: Final = 253_402_300_799_999
"""The end of the year 9999, the last moment at which a key can expire."""


def text_at(tx: Transaction, name: bytes) -> bytes | None:
    """Return the string at a key, or None if the key does not exist.

    Raises:
        WrongKind: the key holds a collection.
    """
    head = tx.find(name)
    if head is None:
        return None
    if type(head.value) is not bytes:
        return b"".join(LongString(tx, name).items())
    return head.value


def kind_of(head: Head | None) -> str:
    """Return the name of a key's type."""
    if head is None:
        return "none"
    return "string" if type(head.value) is bytes else head.value.kind  # type: ignore[union-attr]


def store(tx: Transaction, name: bytes, value: bytes, expires_at_ms: int = 0) -> None:
    """Store a string at a key, replacing a value of any type.

    `expires_at_ms` is the expiry as Unix time, or 0 for no expiry.

    Raises:
        RedisError: the string is longer than `STRING_BYTES_MAX`.
    """
    if len(value) > STRING_BYTES_MAX:
        raise RedisError(
            f"ERR the value has {len(value):,} bytes, the limit is {STRING_BYTES_MAX:,}"
        )
    if len(value) <= RECORD_BYTES_MAX:
        tx.put(name, Head(value, expires_at_ms))
        return
    tx.delete(name)
    pieces = LongString(tx, name)
    pieces.expires_at_ms = expires_at_ms
    pieces.add(0, [value[at : at + PIECE_BYTES] for at in range(0, len(value), PIECE_BYTES)])


def _store_until(tx: Transaction, name: bytes, value: bytes, expires_at_ms: int | None) -> None:
    """Store a string with an optional expiry time. If that time has passed, delete the key."""
    if expires_at_ms is None or not tx.has_passed(expires_at_ms):
        store(tx, name, value, expires_at_ms or 0)
    elif tx.find(name) is not None:
        tx.delete(name)


def change(tx: Transaction, name: bytes, value: bytes) -> None:
    """Store a string at a key, and keep the key's time to live."""
    head = tx.find(name)
    store(tx, name, value, 0 if head is None else head.expires_at_ms)


def expiry(tx: Transaction, name: str, text: bytes, what: str) -> int:
    """Convert the value of an expiry option to Unix time in milliseconds.

    Args:
        tx: The transaction, which has the current time.
        name: The option: EX, PX, EXAT or PXAT.
        text: The option's value.
        what: The command's name, for the error message.

    Raises:
        RedisError: the value is not a positive integer, or the time is after the year 9999.
    """
    number = integer(text)
    if name.startswith("EX"):
        number *= 1_000
    at = number if name.endswith("AT") else tx.now_ms + number
    if number <= 0 or at > UNIX_MS_MAX:
        raise RedisError(f"ERR invalid expire time in '{what}' command")
    if not name.endswith("AT"):
        tx.check_time()
    return at


def _expiry_option(tx: Transaction, options: Options, what: str) -> int | None:
    """Return the expiry time (Unix ms) from the EX, PX, EXAT or PXAT option, or None if absent.

    `what` is the command's name, for the error message.
    """
    found = None
    for name in ("EX", "PX", "EXAT", "PXAT"):
        text = options.value(name)
        if text is not None:
            if found is not None:
                raise syntax_error()
            found = expiry(tx, name, text, what)
    return found


@command("get", 2, reads=True)
def get(tx: Transaction, name: bytes) -> bytes | None:
    """GET key."""
    return text_at(tx, name)


@command("set", -3)
def set_(tx: Transaction, name: bytes, value: bytes, *rest: bytes) -> Any:
    """SET key value [NX | XX] [GET] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]."""
    if not rest:
        store(tx, name, value)
        return OK
    options = Options(rest)
    only_new = options.flag("NX")
    only_old = options.flag("XX")
    returns_old = options.flag("GET")
    keeps = options.flag("KEEPTTL")
    expires_at_ms = _expiry_option(tx, options, "set")
    options.end()
    if (only_new and only_old) or (keeps and expires_at_ms is not None):
        raise syntax_error()
    old = text_at(tx, name) if returns_old else None
    if (only_new and tx.find(name) is not None) or (only_old and tx.find(name) is None):
        return old
    if keeps:
        change(tx, name, value)
    else:
        _store_until(tx, name, value, expires_at_ms)
    return old if returns_old else OK


@command("setnx", 3)
def setnx(tx: Transaction, name: bytes, value: bytes) -> bool:
    """SETNX key value."""
    if tx.find(name) is not None:
        return False
    store(tx, name, value)
    return True


@command("setex", 4)
def setex(tx: Transaction, name: bytes, seconds: bytes, value: bytes) -> Any:
    """SETEX key seconds value."""
    store(tx, name, value, expiry(tx, "EX", seconds, "setex"))
    return OK


@command("psetex", 4)
def psetex(tx: Transaction, name: bytes, milliseconds: bytes, value: bytes) -> Any:
    """PSETEX key milliseconds value."""
    store(tx, name, value, expiry(tx, "PX", milliseconds, "psetex"))
    return OK


@command("getset", 3)
def getset(tx: Transaction, name: bytes, value: bytes) -> bytes | None:
    """GETSET key value."""
    old = text_at(tx, name)
    store(tx, name, value)
    return old


@command("getdel", 2)
def getdel(tx: Transaction, name: bytes) -> bytes | None:
    """GETDEL key."""
    old = text_at(tx, name)
    if old is not None:
        tx.delete(name)
    return old


@command("getex", -2)
def getex(tx: Transaction, name: bytes, *rest: bytes) -> bytes | None:
    """GETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST]."""
    options = Options(rest)
    persist = options.flag("PERSIST")
    expires_at_ms = _expiry_option(tx, options, "getex")
    options.end()
    if persist and expires_at_ms is not None:
        raise syntax_error()
    old = text_at(tx, name)
    if old is not None and (persist or expires_at_ms is not None):
        _store_until(tx, name, old, expires_at_ms)
    return old


@command("mget", -2, keys=ALL_KEYS, reads=True, joined=lambda answers: [a[0] for a in answers])
def mget(tx: Transaction, *names: bytes) -> list[bytes | None]:
    """MGET key [key ...]."""

    def text_of(key: tuple[bytes, Head | None]) -> bytes | None:
        name, head = key
        if head is not None and type(head.value) is bytes:
            return head.value
        return text_at(tx, name) if kind_of(head) == "string" else None

    return each(text_of, zip(names, tx.find_all(names), strict=True))


@command("mset", -3, keys=(1, -1, 2), joined=lambda _: OK)
def mset(tx: Transaction, *pairs: bytes) -> Any:
    """MSET key value [key value ...]."""
    if len(pairs) % 2:
        raise RedisError("ERR wrong number of arguments for 'mset' command")
    for name, value in zip(pairs[::2], pairs[1::2], strict=True):
        store(tx, name, value)
    return OK


@command("msetnx", -3, keys=(1, -1, 2))
def msetnx(tx: Transaction, *pairs: bytes) -> bool:
    """MSETNX key value [key value ...]."""
    if len(pairs) % 2:
        raise RedisError("ERR wrong number of arguments for 'msetnx' command")
    if any(tx.find_all(pairs[::2])):
        return False
    mset(tx, *pairs)
    return True


@command("strlen", 2, reads=True)
def strlen(tx: Transaction, name: bytes) -> int:
    """STRLEN key."""
    return len(text_at(tx, name) or b"")


@command("append", 3)
def append(tx: Transaction, name: bytes, more: bytes) -> int:
    """APPEND key value."""
    value = (text_at(tx, name) or b"") + more
    change(tx, name, value)
    return len(value)


@command("getrange", 4, reads=True)
def getrange(tx: Transaction, name: bytes, start: bytes, end: bytes) -> bytes:
    """GETRANGE key start end."""
    value = text_at(tx, name) or b""
    return value[slice(*text_bounds(start, end, len(value)))]


def text_bounds(start: bytes, end: bytes, length: int) -> tuple[int, int]:
    """Convert inclusive Redis indices to Python slice bounds for a string of `length` bytes.

    Negative indices count from the end. If `end` points before the start of the string, it is
    treated as 0, so the first byte can still be selected. List commands such as LRANGE differ: they
    select nothing in that case.
    """
    first = integer(start)
    last = integer(end)
    if first < 0 and last < 0 and first > last:
        return 0, 0
    first, last = [max(0, at + length) if at < 0 else at for at in (first, last)]
    return first, max(first, min(length, last + 1))


command("substr", 4, reads=True)(getrange)


@command("setrange", 4)
def setrange(tx: Transaction, name: bytes, offset: bytes, part: bytes) -> int:
    """SETRANGE key offset value."""
    at = integer(offset)
    if at < 0:
        raise RedisError("ERR offset is out of range")
    value = text_at(tx, name) or b""
    if part:
        if at + len(part) > STRING_BYTES_MAX:
            raise RedisError("ERR string exceeds maximum allowed size (proto-max-bulk-len)")
        value = value[:at].ljust(at, b"\0") + part + value[at + len(part) :]
        change(tx, name, value)
    return len(value)


def _add(tx: Transaction, name: bytes, step: int) -> int:
    old = text_at(tx, name)
    number = (0 if old is None else integer(old)) + step
    if not INTEGER_MIN <= number <= INTEGER_MAX:
        raise RedisError("ERR increment or decrement would overflow")
    change(tx, name, b"%d" % number)
    return number


@command("incr", 2)
def incr(tx: Transaction, name: bytes) -> int:
    """INCR key."""
    return _add(tx, name, 1)


@command("decr", 2)
def decr(tx: Transaction, name: bytes) -> int:
    """DECR key."""
    return _add(tx, name, -1)


@command("incrby", 3)
def incrby(tx: Transaction, name: bytes, step: bytes) -> int:
    """INCRBY key increment."""
    return _add(tx, name, integer(step))


@command("decrby", 3)
def decrby(tx: Transaction, name: bytes, step: bytes) -> int:
    """DECRBY key decrement."""
    if integer(step) == INTEGER_MIN:
        raise not_an_integer()
    return _add(tx, name, -integer(step))


@command("incrbyfloat", 3)
def incrbyfloat(tx: Transaction, name: bytes, step: bytes) -> bytes:
    """INCRBYFLOAT key increment."""
    old = text_at(tx, name)
    value = sum_of(long_double(b"0" if old is None else old), long_double(step))
    change(tx, name, value)
    return value
