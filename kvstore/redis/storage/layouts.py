"""Keeps gateways with different ``--spread`` lists from serving the same database.

A database has one of two *layouts*: it is in one slot, or spread over all nodes. Each layout has
its own key prefix, so gateways that disagree would not see each other's keys.

The first gateway that uses a database records its layout, with a batch that fails if the other
layout is recorded. Gateways of the other layout then refuse the database. Release 0.12 stores no
record, so a gateway also looks for keys in the other layout before it writes one.

An access token may be limited to the prefix of one layout. So the record has a copy under each
prefix, and a token reads and writes those that it may. All gateways write the copies in the same
order, which lets exactly one layout win a race. The layout is named in the record's key and not in
its value, so that the batch also works for a token that may write but not read.
"""

import asyncio
from typing import Final

from kvstore.cluster.operations import ABSENT, Delete, Put
from kvstore.common.log import get_logger
from kvstore.common.redis_keys import (
    LAYOUT,
    NOTHING,
    SINGLE,
    SPREAD,
    heads_prefix,
    is_head,
    main_tag_of,
    prefix_of,
)
from kvstore.common.tasks import shielded, start_handled
from kvstore.redis.errors import RedisError
from kvstore.redis.storage.store import Store, unless_forbidden

log = get_logger(__name__)

PAGE_KEYS: Final = 1_000

_SINGLE: Final = LAYOUT + SINGLE
_SPREAD: Final = LAYOUT + SPREAD


class Layout:
    """The layout in which this gateway wants to serve a database, for one access token.

    Args:
        store: The client of the cluster.
        number: The database's number.
        spread: Whether the database is in this gateway's ``--spread`` list.
    """

    def __init__(self, store: Store, number: int, *, spread: bool) -> None:
        self._store = store
        self._number = number
        self._spread = spread
        self._own, self._other = (_SPREAD, _SINGLE) if spread else (_SINGLE, _SPREAD)
        self._tags = [main_tag_of(number, spread=False), main_tag_of(number, spread=True)]
        """The prefixes of the record's copies, in the order of writing."""
        self._recorded: dict[bytes, set[bytes]] = {}
        """The layouts that `claim` has left under each of these tags that the token may read."""
        self._claiming: asyncio.Task[None] | None = None
        self._has_logged = False
        self.is_claimed = False
        """Whether commands may use the database without calling `claim`."""

    async def claim(self) -> None:
        """Record this layout as that of the database, unless it has one.

        Raises:
            RedisError: the database has the other layout.
        """
        if self.is_claimed:
            return
        if self._claiming is None or self._claiming.done():
            self._claiming = start_handled(self._claim(), "claim of a layout", self._log_failure)
        await shielded(self._claiming)

    async def check(self) -> None:
        """Do the checks of `claim`, but leave an unused database free for either layout."""
        if not self.is_claimed:
            await self._read_and_check()

    async def refresh(self) -> None:
        """Give up the claim if the record has changed, such as by a restore or a deletion."""
        if not self.is_claimed:
            return
        for tag, layouts in self._recorded.items():
            if await self._read(tag) != layouts:
                self.is_claimed = False

    async def close(self) -> None:
        """Stop a claim that is in progress."""
        if self._claiming is not None:
            self._claiming.cancel()
            await asyncio.wait([self._claiming])

    async def _claim(self) -> None:
        recorded = await self._read_and_check()
        for tag in self._tags:
            if recorded.get(tag):
                continue
            with unless_forbidden():
                # A `Check` would need the right to read.
                other_is_absent = Delete(tag + self._other, ABSENT)
                if not await self._store.commit([Put(tag + self._own, NOTHING), other_is_absent]):
                    raise self._refusal()
                if tag in recorded:
                    recorded[tag].add(self._own)
        self._recorded = recorded
        self.is_claimed = True

    async def _read_and_check(self) -> dict[bytes, set[bytes]]:
        """Return the recorded layouts by tag. Raise if the database has the other layout."""
        recorded = {}
        for tag in self._tags:
            with unless_forbidden():
                recorded[tag] = await self._read(tag)
        if any(self._other in layouts for layouts in recorded.values()):
            raise self._refusal()
        if not all(recorded.values()):
            with unless_forbidden():
                if await self._has_keys_in_other_layout():
                    raise self._refusal()
        return recorded

    async def _read(self, tag: bytes) -> set[bytes]:
        layouts = _SINGLE, _SPREAD
        records = await self._store.read([tag + layout for layout in layouts])
        return {one for one, record in zip(layouts, records, strict=True) if record is not None}

    async def _has_keys_in_other_layout(self) -> bool:
        prefix = heads_prefix(self._number, spread=not self._spread)
        cursor = None
        while True:
            page = await self._store.client.scan_page(
                prefix, limit=PAGE_KEYS, cursor=cursor, values=False
            )
            if any(map(is_head, page.keys)):
                return True
            cursor = page.cursor
            if cursor is None:
                return False

    def _refusal(self) -> RedisError:
        number = self._number
        if self._spread:
            conflict = f"is stored in one slot, but this gateway has {number} in its --spread list"
        else:
            conflict = f"is spread over all nodes, but this gateway's --spread list lacks {number}"
        data = prefix_of(number, spread=not self._spread).decode()
        record = (main_tag_of(number, spread=self._spread) + self._other).decode()
        return RedisError(
            f"ERR database {number} {conflict}. Correct that list. Or, to change the layout, stop "
            "the gateways that serve the database, and delete its keys in the old layout: "
            f"kvstore delete --prefix '{data}'; kvstore delete '{record}'"
        )

    def _log_failure(self, error: Exception) -> None:
        """Log the first failure, because clients of a cache often hide errors."""
        if not self._has_logged:
            self._has_logged = True
            log.warning("cannot serve a database", database=self._number, error=str(error))
