"""A Redis database: its partitions, and the operations that list all of its keys."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Final

from kvstore.common.redis_keys import DRAFT, HEAD, OWNER, heads_prefix, partition_of, tag_of
from kvstore.common.tasks import start_restarting
from kvstore.redis.errors import RedisError
from kvstore.redis.execution.flushes import Flushes
from kvstore.redis.execution.garbage import Sweeper
from kvstore.redis.execution.partition import Partition
from kvstore.redis.execution.subscriptions import Subscriptions
from kvstore.redis.storage.cursors import Cursors
from kvstore.redis.storage.layouts import Layout
from kvstore.redis.storage.store import Store

PARTITIONS_KEPT_MAX: Final = 1_024
"""After this many new partitions, a spread database discards the idle ones."""

PAGE_KEYS: Final = 1_000
"""Number of keys that one request lists."""


class Database:
    """One of the numbered Redis databases that a client chooses with ``SELECT``.

    Args:
        store: The client of the cluster.
        number: The database's number.
        gateway: The id of this gateway.
        subscriptions: The receivers of published messages.
        cursors: Maps the clients' SCAN cursors to scan positions.
        main: The database's main partition. The caller closes it.
        spread: Whether the keys are spread over all nodes, instead of stored in one slot.
    """

    def __init__(
        self,
        store: Store,
        number: int,
        gateway: bytes,
        subscriptions: Subscriptions,
        cursors: Cursors,
        *,
        main: Partition,
        spread: bool,
    ) -> None:
        self.number: Final = number
        self.spread: Final = spread
        self.layout: Final = Layout(store, number, spread=spread)
        """A command claims it before it uses any key."""
        self.store: Final = store
        self.cursors: Final = cursors
        self._gateway = gateway
        self._subscriptions = subscriptions
        self._main = main
        self._partitions: dict[int, Partition] = {}
        """The other partitions of a spread database."""
        self._busy_partitions = 0
        """How many of them remained when the idle ones were last discarded."""
        self._prefix = heads_prefix(number, spread=spread)
        swept = [self._prefix] if spread else [tag_of(number) + kind for kind in (OWNER, DRAFT)]
        has_garbage = asyncio.Event()
        self.flushes: Final = Flushes(self.all_names, self.partition, has_garbage)
        self.sweeper: Final = Sweeper(store, swept, lambda name: self.partition([name]))
        sweeps = partial(self.sweeper.keep_sweeping, has_garbage)
        self._sweeping = start_restarting(sweeps, "removal of garbage")

    async def close(self) -> None:
        """Wait for running FLUSHDB commands to finish, then stop all background tasks."""
        await self.flushes.close()
        await self.layout.close()
        self._sweeping.cancel()
        await asyncio.gather(*(one.close() for one in self._partitions.values()))

    def partition(self, names: Sequence[bytes]) -> Partition:
        """Return the partition (shard of this Redis database) that holds the keys ``names``.

        Raises:
            RedisError: the keys belong to different partitions (CROSSSLOT).
        """
        if not self.spread:
            return self._main
        numbers = {partition_of(name) for name in names} or {0}
        if len(numbers) > 1:
            raise RedisError(
                "CROSSSLOT Keys in request don't hash to the same slot: this database is spread "
                "over all nodes, so give these keys one {tag}"
            )
        return self._partition(numbers.pop())

    def _partition(self, number: int) -> Partition:
        if number == 0:
            return self._main
        found = self._partitions.get(number)
        if found is None:
            if len(self._partitions) > self._busy_partitions + PARTITIONS_KEPT_MAX:
                self._partitions = {n: p for n, p in self._partitions.items() if not p.idle}
                self._busy_partitions = len(self._partitions)
            tag = tag_of(self.number, number)
            found = Partition(
                self.store, tag, self._gateway, self._subscriptions, self.cursors, self._main
            )
            self._partitions[number] = found
        return found

    @property
    def waiting(self) -> int:
        """Number of blocked commands at this gateway, such as BRPOP."""
        return sum([partition.waiting for partition in (self._main, *self._partitions.values())])

    async def size(self) -> int:
        """Count the keys."""
        if self.spread:  # no prefix selects the heads alone
            return sum([len(names) async for names in self.all_names()])
        return await self.store.client.count(self._prefix)

    async def all_names(self, prefix: bytes = b"") -> AsyncIterator[list[bytes]]:
        """Yield all keys with a prefix, page by page.

        The keys are sorted only if the database is stored in one slot, not spread over the cluster.
        """
        cursor = b""
        while True:
            names, cursor = await self.page(cursor, PAGE_KEYS, prefix)
            if names:
                yield names
            if not cursor:
                return

    async def page(
        self, cursor: bytes, number: int, prefix: bytes = b""
    ) -> tuple[list[bytes], bytes]:
        """Scan for the Redis keys that begin with `prefix`; return some keys and the next cursor.

        The cursor is empty at the start and at the end of a scan. One call examines at most
        `number` stored records.
        """
        within = self._prefix if self.spread else self._prefix + prefix
        page = await self.store.client.scan_page(
            within, limit=number, cursor=cursor.decode() or None, values=False
        )
        names = []
        for key in page.keys:
            raw = key.encode() if isinstance(key, str) else key
            _, _, after_tag = raw.partition(b"}")
            if after_tag.startswith(HEAD + prefix):
                names.append(after_tag[len(HEAD) :])
        return names, (page.cursor or "").encode()
