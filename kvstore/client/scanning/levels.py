"""Lists one level of keys, as S3 does with a delimiter.

A key that has the separator after the prefix belongs to a *group*, whose name is the key up to the
end of the first such separator. Any other key is listed itself. Keys and groups are the *entries*
of the level. So a name alone says whether it is a group, and entries have the order of their keys.

This is a sorted scan that needs only one key of each group (`Scan.separator`), and the nodes skip
the others. So an entry costs at most one seek in each slot, or one in each node's ordered index,
however many keys it has. Nodes apply their usual rules for expiry and access tokens.

A cursor holds the name of the last entry, so no group is repeated on the next page.
"""

from itertools import filterfalse
from typing import NamedTuple

import msgspec

from kvstore.client.core import ClientCore
from kvstore.client.exchange import Flow
from kvstore.client.outcomes import Key, text_keys
from kvstore.client.scanning.cursors import ScanPlace
from kvstore.client.scanning.walk import PAGE_KEYS, OrderedWalk
from kvstore.cluster.operations import Scan, group_of
from kvstore.errors import BadRequest
from kvstore.values.codec import check_key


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
        keys, _ = yield from super().next_records(deadline, limit)
        names = [group_of(key, self._prefix, self._separator) or key for key in keys]
        if names:
            self._place = ScanPlace(0, names[-1])
        return names, []

    def _request(self, slot: int, limit: int, *, values: bool) -> Scan:
        return Scan(slot, self._prefix, self._place.after, limit, values, separator=self._separator)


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
