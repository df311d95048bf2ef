"""Estimates the number of keys in each database, for ``INFO keyspace``.

Nodes keep no count for a key prefix, so the gateway lists the keys. Monitoring calls ``INFO`` every
few seconds, and some clients call it on each connect. It therefore gets the result of the last
count, and starts a new count in the background only if that result is old. The interval grows with
the number of keys, which bounds the load on the nodes.
"""

import asyncio
import time
from collections.abc import Iterable
from typing import Final

from kvstore.common.log import get_logger
from kvstore.common.redis_keys import heads_prefix, is_head
from kvstore.common.tasks import start_logged
from kvstore.errors import AuthError, KVError
from kvstore.redis.storage.store import Store

log = get_logger(__name__)

INTERVAL_S_MIN: Final = 1.0

RECORDS_PER_SECOND: Final = 1_000
"""Limit on the listed records, averaged over a count and the interval that follows it."""

WAIT_S: Final = 0.25
"""How long the ``INFO`` that starts a count waits for it. That is enough for small databases."""

PAGE_KEYS: Final = 1_000


class KeyCounts:
    """Estimates the number of keys in each Redis database, for ``INFO keyspace``.

    Only the databases that the access token of `store` is allowed to read are counted.

    Args:
        store: The client of the cluster.
        numbers: The numbers of all databases.
        spread: The numbers of the databases whose keys are spread over all nodes.
    """

    def __init__(self, store: Store, numbers: Iterable[int], spread: frozenset[int]) -> None:
        self._store = store
        self._spread = spread
        self._counts = dict.fromkeys(numbers, 0)
        self._counting: asyncio.Task[None] | None = None
        self._next_count_at = 0.0

    async def estimate(self) -> dict[int, int]:
        """Return the number of keys in each database that is not empty. Never fails."""
        is_idle = self._counting is None or self._counting.done()
        if is_idle and time.monotonic() >= self._next_count_at:
            self._counting = start_logged(self._count_all(), "count of keys")
            await asyncio.wait([self._counting], timeout=WAIT_S)
        return {number: count for number, count in self._counts.items() if count}

    async def close(self) -> None:
        """Stop a count that is in progress."""
        if self._counting is not None:
            self._counting.cancel()
            await asyncio.wait([self._counting])

    async def _count_all(self) -> None:
        records = sum(await asyncio.gather(*map(self._count, list(self._counts))))
        interval = max(INTERVAL_S_MIN, records / RECORDS_PER_SECOND)
        self._next_count_at = time.monotonic() + interval

    async def _count(self, number: int) -> int:
        """Update the key count of one database. Return the number of store records scanned."""
        prefix = heads_prefix(number, spread=number in self._spread)
        keys = 0
        records = 0
        cursor = None
        try:
            while True:
                page = await self._store.client.scan_page(
                    prefix, limit=PAGE_KEYS, cursor=cursor, values=False
                )
                records += len(page.keys)
                keys += sum(map(is_head, page.keys))
                cursor = page.cursor
                if cursor is None:
                    self._counts[number] = keys
                    break
                self._counts[number] = max(self._counts[number], keys)
        except KVError as error:
            if isinstance(error, AuthError) and error.reason == "forbidden":
                del self._counts[number]  # so that the nodes do not log a refusal at each count
            log.debug("cannot count the keys of a database", database=number, error=str(error))
        return records
