"""The range of entries that a page of a table covers, and the cursor that continues it."""

from contextlib import suppress
from typing import Any, NamedTuple

from kvstore.errors import BadRequest
from kvstore.recipes.tables.indexes import successor
from kvstore.recipes.tables.schema import Schema


class TablePage[V = Any](NamedTuple):
    """One page of a table's records, in the order of an index.

    Attributes:
        records: The records. There may be fewer than the limit, even if more follow.
        cursor: Continues with the next page; None after the last one.
    """

    records: list[V]
    cursor: str | None


class Span(NamedTuple):
    """A range of the entries of one index. All three keys lack the prefix of the index."""

    prefix: str
    start: str
    stop: str | None

    def after(self, cursor: str, *, reverse: bool) -> Span:
        """Return the rest of the range, after the page that has returned `cursor`."""
        with suppress(ValueError, TypeError):
            last = bytes.fromhex(cursor).decode()
            is_before_stop = self.stop is None or last < self.stop
            if last.startswith(self.prefix) and self.start <= last and is_before_stop:
                return self._replace(stop=last) if reverse else self._replace(start=successor(last))
        raise BadRequest(f"the cursor {cursor!r:.40} is not from a page with these arguments")


def cursor_at(position: str) -> str:
    """Return the cursor of a page, given the `Index.position` of its last entry."""
    return position.encode().hex()


def span_of(schema: Schema, name: str, values: tuple[Any, ...], start: Any, stop: Any) -> Span:
    """Return the entries whose first fields have `values`, and whose next is within the bounds."""
    prefix = "".join(schema.encoded(name, values))
    if start is None and stop is None:
        return Span(prefix, prefix, None)
    low, high = (
        "" if bound is None else schema.encoded(name, (*values, bound))[-1]
        for bound in (start, stop)
    )
    # An open end extends only over values of the other bound's type, and so leaves out None.
    low = low or high[0]
    return Span(prefix, prefix + low, prefix + (high or chr(ord(low[0]) + 1)))
