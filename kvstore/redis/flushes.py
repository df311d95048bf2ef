"""FLUSHDB: deletes all keys of a database in parts, and goes on when its client has gone.

With ``ASYNC`` the client may get its answer before that is done. What it writes then must stay, at
whichever gateway. Versions grow within a slot, so such a flush deletes only keys that are older
than a record that it writes first. Until they are gone, its gateway treats them as absent.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from kvstore.errors import AuthError, KVError
from kvstore.log import get_logger
from kvstore.redis.errors import RedisError

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from kvstore.redis.database import Database
    from kvstore.redis.partition import Partition
    from kvstore.redis.transaction import Transaction

log = get_logger(__name__)

ASYNC_SECONDS: Final = 0.25
"""How long ``ASYNC`` waits. A small database is then empty at all gateways."""

PAUSE_SECONDS: Final = 1.0

PART_KEYS: Final = 200


class Flushes:
    """The flushes of a database that are under way at this gateway."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._tasks: set[asyncio.Task[None]] = set()
        self._hiding: set[asyncio.Task[None]] = set()
        self._is_closing = False

    async def flush(self, *, waits: bool) -> None:
        """Delete all keys. The keys of a spread database have no common order, so that waits."""
        if not waits and not self._database.spread:
            with suppress(AuthError):  # a token that may not write here can flush an empty database
                return await self._flush_in_background()
        await asyncio.shield(self._begin(self._delete_all(only_hidden=False)))

    async def _flush_in_background(self) -> None:
        hidden = asyncio.create_task(self._database.partition([]).hide_all())
        self._hiding.add(task := self._begin(self._delete_hidden(hidden)))
        await asyncio.shield(hidden)
        await asyncio.wait([task], timeout=ASYNC_SECONDS)
        if task.done():
            task.result()

    def _begin(self, flush: Coroutine[None, None, None]) -> asyncio.Task[None]:
        self._tasks.add(task := asyncio.create_task(flush))
        task.add_done_callback(self._forget)
        return task

    def _forget(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()):
            log.warning("FLUSHDB has not deleted all keys", error=str(error))

    async def wait(self) -> None:
        """Wait until no key is hidden any more."""
        while self._hiding:
            await asyncio.wait(self._hiding)

    async def close(self) -> None:
        """Wait for all flushes; one that fails now is given up."""
        self._is_closing = True
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _delete_hidden(self, hidden: asyncio.Task[None]) -> None:
        try:
            await hidden
            await self._keep_deleting()
        finally:
            self._hiding.discard(asyncio.current_task())
            if not self._hiding:
                self._database.partition([]).show_all()

    async def _keep_deleting(self) -> None:
        while True:
            try:
                return await self._delete_all(only_hidden=True)
            except (KVError, RedisError) as error:
                if self._is_closing or isinstance(error, AuthError):
                    raise
                log.warning("FLUSHDB cannot delete keys, will retry", error=str(error))
                await asyncio.sleep(PAUSE_SECONDS)

    async def _delete_all(self, *, only_hidden: bool) -> None:
        async for names in self._database.stored_names():
            by_partition: dict[Partition, list[bytes]] = {}
            for name in names:
                by_partition.setdefault(self._database.partition([name]), []).append(name)
            await asyncio.gather(
                *(_delete(*one, only_hidden=only_hidden) for one in by_partition.items())
            )
        self._database.has_garbage.set()


async def _delete(partition: Partition, names: list[bytes], *, only_hidden: bool) -> None:
    def run(part: list[bytes], tx: Transaction) -> None:
        heads = tx.find_all(part) if only_hidden else [None] * len(part)
        for name, head in zip(part, heads, strict=True):
            if head is None:
                tx.delete(name)

    for at in range(0, len(names), PART_KEYS):
        part = names[at : at + PART_KEYS]
        answer = await partition.write(partial(run, part), part)
        if isinstance(answer, RedisError):
            raise answer
