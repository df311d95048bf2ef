"""Lists one level of keys, as S3 does with a delimiter.

A key that has the separator after the prefix belongs to a *group*, whose name is the key up to the
end of the first such separator. Any other key is listed itself. Keys and groups are the *entries*
of the level. So a name alone says whether it is a group, and entries have the order of their keys.

This is a skip scan. It reads keys in order (`ordered`), and each read starts after the last entry:
if that is a group, after all its keys. So an entry costs at most one read, however many keys it
has. Nodes see ordinary range scans, and apply their rules for expiry and access tokens.

A cursor holds the name of the last entry, so no group is repeated on the next page.
"""

from __future__ import annotations

from itertools import filterfalse
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from kvstore.client.outcomes import Key, text_keys
from kvstore.client.scanning.cursors import ScanPlace
from kvstore.client.scanning.walk import PAGE_KEYS, OrderedWalk
from kvstore.cluster.operations import Scan, above_prefix, scan_within
from kvstore.errors import BadRequest, Unavailable
from kvstore.values.codec import check_key

if TYPE_CHECKING:
    from kvstore.client.core import ClientCore
    from kvstore.client.exchange import Flow

READ_KEYS_MIN: Final = 32
"""Minimum number of keys in a read. So few cost less than the request for them."""

READ_GROWTH: Final = 4
"""Number of keys that a read asks for, per entry that the previous read found. So reads grow while
groups are small, and shrink when one group fills them."""

PAGE_READ_KEYS_MAX: Final = 32_768
"""Number of keys read at which a page ends, even if it is not full. With the default of 256 slots,
that is enough for 127 groups of any size."""


class LevelPage(NamedTuple):
    """One page of a level of keys. A name is a `str` if it is valid UTF-8, otherwise `bytes`.

    Attributes:
        keys: The keys that have no separator after the prefix, sorted by their bytes.
        groups: The other keys, each cut off after the first such separator, sorted and without
            repetitions. Pass a group as the prefix to list the next level.
        cursor: Pass it to the next call to continue after this page; None on the last page.
    """

    keys: list[Key]
    groups: list[Key]
    cursor: str | None


class LevelWalk(OrderedWalk):
    """An ordered scan that returns the names of entries instead of keys, and no records.

    Raises:
        BadRequest: the prefix, the separator or the cursor is invalid.
    """

    def __init__(
        self,
        core: ClientCore,
        prefix: Key,
        separator: Key,
        *,
        cursor: str | None = None,
        skips: bool = False,
    ) -> None:
        self._separator = checked_separator(separator)
        super().__init__(core, prefix, values=False, cursor=cursor, skips=skips)

    def _name_for_cursors(self) -> bytes:
        return msgspec.msgpack.encode((self._prefix, self._separator))

    def is_group(self, name: bytes) -> bool:
        """Return whether the entry with this name is a group."""
        return name.endswith(self._separator, len(self._prefix))

    def next_level_page(self, deadline: float, limit: int) -> Flow[LevelPage]:
        """Return a page with up to `limit` more entries."""
        names, _ = yield from self.next_page_records(deadline, min(limit, PAGE_KEYS))
        return self.as_page(names)

    def as_page(self, names: list[bytes]) -> LevelPage:
        """Divide the names that were just returned into keys and groups, and add the cursor."""
        return LevelPage(
            keys=text_keys([*filterfalse(self.is_group, names)]),
            groups=text_keys([*filter(self.is_group, names)]),
            cursor=self.cursor,
        )

    def next_records(self, deadline: float, limit: int) -> Flow[tuple[list[bytes], list[bytes]]]:
        """Return the names of up to `limit` more entries, in order; none only at the end.

        Raises:
            Unavailable: no entry was found before the deadline.
        """
        yield from self._core.ready(deadline)
        # A read seeks in every slot, so one key from each costs little more than one key in all.
        size_min = min(max(READ_KEYS_MIN, len(self._slots())), PAGE_KEYS)
        size = size_min
        budget = PAGE_READ_KEYS_MAX
        names: list[bytes] = []
        while self._has_more and len(names) < limit and budget > 0:
            # A slot must not be skipped because earlier reads have left too little time for it.
            read = self._read_skipping if self._skips and not names else self._read
            try:
                page = yield from read(deadline, size)
            except Unavailable:
                if not names:
                    raise
                break
            found = [*dict.fromkeys(map(self._name_of, page.keys))]
            names += found
            self._has_more = page.more and not self._is_last_possible(found[-1])
            if found:
                self._place = ScanPlace(0, found[-1])
            budget -= size
            size = max(size_min, min(READ_GROWTH * len(found), limit - len(names)))
        if len(names) > limit:
            self.shorten_page(names, [], limit)
        return names, []

    def _name_of(self, key: bytes) -> bytes:
        """Return the name of the entry to which a key belongs."""
        at = key.find(self._separator, len(self._prefix))
        return key if at < 0 else key[: at + len(self._separator)]

    def _is_last_possible(self, name: bytes) -> bool:
        """Return whether no key can follow a group, as only bytes 0xFF follow its prefix."""
        return self.is_group(name) and above_prefix(name) == above_prefix(self._prefix)

    def _request(self, slot: int, limit: int, *, values: bool) -> Scan:
        last = self._place.after
        if self.is_group(last):
            scan = Scan(slot, self._prefix, b"", limit, values)
            return scan_within(scan, above_prefix(last), stop=b"", reverse=False)
        return Scan(slot, self._prefix, last, limit, values)


def checked_separator(separator: Key) -> bytes:
    """Validate a separator, and return it as bytes.

    Raises:
        BadRequest: it is empty, longer than a key, or neither text nor bytes.
    """
    try:
        return check_key(separator)
    except BadRequest:
        raise BadRequest(
            f"the separator must be text or bytes, such as ':' or '/', and 1 to 4,096 bytes long,"
            f" not {separator!r:.60}"
        ) from None
