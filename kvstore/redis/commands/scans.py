"""SCAN, HSCAN, SSCAN and ZSCAN: iterate over keys, or a collection's entries, with a cursor."""

from bisect import bisect_right
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from kvstore.redis.commands.strings import kind_of
from kvstore.redis.commands.table import NO_KEYS, Options, command, integer
from kvstore.redis.errors import RedisError, syntax_error
from kvstore.redis.protocol.patterns import literal_prefix, matcher
from kvstore.redis.protocol.replies import format_float
from kvstore.redis.storage.containers import Hash, Set, SortedSet, unpack_score
from kvstore.redis.storage.cursors import Cursors, unknown_cursor
from kvstore.redis.storage.transaction import Transaction

COUNT_MAX: Final = 1_000

AFTER_NAME = b"n"
IN_STORE = b"s"
"""First byte of a scan position: it is followed by the last key or field, or by a store cursor."""


class Scan(NamedTuple):
    """The parsed arguments of SCAN, HSCAN, SSCAN or ZSCAN.

    Attributes:
        place: The scan position that the client's cursor stands for; empty at the start.
        pattern: The MATCH option.
        number: The COUNT option, capped at `COUNT_MAX`.
        kind: The TYPE option, or None.
    """

    place: bytes
    pattern: bytes
    number: int
    kind: bytes | None

    @classmethod
    def read(cls, cursors: Cursors, cursor: bytes, rest: Sequence[bytes], *, typed: bool) -> Scan:
        """Parse the arguments of a scan command: ``cursor [MATCH pattern] [COUNT count]``.

        Args:
            cursors: Maps the client's cursor number to a scan position.
            cursor: The cursor number that the client sent.
            rest: The options after the cursor.
            typed: Whether the option ``TYPE type`` is accepted too.
        """
        try:
            place = cursors.place_of(int(cursor)) if int(cursor) else b""
        except ValueError:
            raise RedisError("ERR invalid cursor") from None
        if place is None:
            raise unknown_cursor()
        options = Options(rest)
        pattern = options.value_or("MATCH", b"*")
        number = integer(options.value_or("COUNT", b"10"))
        kind = options.value("TYPE") if typed else None
        options.end()
        if number < 1:
            raise syntax_error()
        return cls(place, pattern, min(number, COUNT_MAX), kind and kind.lower())

    def position(self, form: bytes) -> bytes | None:
        """Return the saved position at which this scan resumes, or None for a new scan.

        The cursor number that the client sent is a handle for this position.

        Args:
            form: The kind of position that the command expects. `AFTER_NAME` is the last key or
                field that was scanned. `IN_STORE` is a position in a scan of the underlying store.

        Raises:
            RedisError: the saved position is of the other kind.
        """
        if self.place and not self.place.startswith(form):
            raise unknown_cursor()
        return self.place[1:] if self.place else None


def of_kind(tx: Transaction, names: list[bytes], kind: bytes) -> list[bytes]:
    """Return the keys among `names` whose Redis type is `kind`."""
    heads = zip(names, tx.find_all(names), strict=True)
    return [name for name, head in heads if kind_of(head).encode() == kind]


@command("scan", -2, keys=NO_KEYS, reads=True)
def scan(tx: Transaction, cursor: bytes, *rest: bytes) -> Any:
    """SCAN, inside a MULTI or script. Elsewhere the session handles this command.

    The COUNT option is ignored: each call examines up to `COUNT_MAX` keys. A smaller count would
    save no work, because each call must first list all keys that have the pattern's prefix.
    """
    wanted = Scan.read(tx.cache.cursors, cursor, rest, typed=True)
    names = tx.names(literal_prefix(wanted.pattern))
    last = wanted.position(AFTER_NAME)
    at = 0 if last is None else bisect_right(names, last)
    part = names[at : at + COUNT_MAX]
    found = [*filter(matcher(wanted.pattern), part)]
    if wanted.kind is not None:
        found = of_kind(tx, found, wanted.kind)
    has_more = at + COUNT_MAX < len(names)
    next_cursor = tx.cache.cursors.number_for(AFTER_NAME + part[-1]) if has_more else 0
    return [b"%d" % next_cursor, found]


def _scan_within(name: str, kind: type[Hash] | type[SortedSet]) -> None:
    def run(tx: Transaction, key: bytes, cursor: bytes, *rest: bytes) -> Any:
        wanted = Scan.read(tx.cache.cursors, cursor, rest, typed=False)
        found = kind(tx, key)
        last = wanted.position(AFTER_NAME)
        match = matcher(wanted.pattern)
        more = wanted.number + 1  # an extra entry shows whether the scan continues
        entries = found.entries(0, more) if last is None else found.after(last, more)
        flat: list[bytes] = []
        for field, value in entries[: wanted.number]:
            if match(field):
                shown = format_float(unpack_score(value)) if kind is SortedSet else value
                flat += [field] if kind is Set else [field, shown]
        has_more = len(entries) == more
        next_cursor = tx.cache.cursors.number_for(AFTER_NAME + entries[-2][0]) if has_more else 0
        return [b"%d" % next_cursor, flat]

    command(name, -3, reads=True)(run)


_scan_within("hscan", Hash)
_scan_within("sscan", Set)
_scan_within("zscan", SortedSet)
