"""FLUSHDB: deletes all keys of a database in parts, and continues if its client disconnects.

The client is answered at the end, also with ``ASYNC``: other gateways see a key until it is
deleted, and a gateway that is killed deletes no more.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import Final

from kvstore.common.log import get_logger
from kvstore.common.tasks import shielded, start_handled
from kvstore.redis.errors import RedisError
from kvstore.redis.execution.partition import Partition
from kvstore.redis.storage.transaction import Transaction

log = get_logger(__name__)

PART_KEYS: Final = 200


class Flushes:
    """Runs the FLUSHDB operations of one Redis database at this gateway, in order.

    Args:
        all_names: A function that yields all keys of the database, in batches.
        partition: A function that returns the partition (shard) that holds the given keys.
        has_garbage: An event that is set after each flush. It wakes the garbage collector, which
            removes the contents of the deleted collections.
    """

    def __init__(
        self,
        all_names: Callable[[], AsyncIterator[list[bytes]]],
        partition: Callable[[Sequence[bytes]], Partition],
        has_garbage: asyncio.Event,
    ) -> None:
        self._all_names = all_names
        self._partition = partition
        self._has_garbage = has_garbage
        self._tasks: set[asyncio.Task[None]] = set()
        self._lock = asyncio.Lock()
        """Runs flushes in order: an abandoned one must not delete keys set after a later one."""

    async def flush(self) -> None:
        """Run FLUSHDB: wait for earlier calls to finish, then delete all keys of the database.

        The deletion continues even if the caller is cancelled.
        """
        task = start_handled(self._delete_all(), "FLUSHDB", _log_failure)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        await shielded(task)

    async def close(self) -> None:
        """Wait until all running and queued FLUSHDB operations have ended."""
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _delete_all(self) -> None:
        async with self._lock:
            async for names in self._all_names():
                by_partition: dict[Partition, list[bytes]] = {}
                for name in names:
                    by_partition.setdefault(self._partition([name]), []).append(name)
                await asyncio.gather(*(_delete(*one) for one in by_partition.items()))
        self._has_garbage.set()


def _log_failure(error: Exception) -> None:
    log.warning("FLUSHDB has not deleted all keys", error=str(error))


async def _delete(partition: Partition, names: list[bytes]) -> None:
    def run(part: list[bytes], tx: Transaction) -> None:
        for name in part:
            tx.delete(name)

    for at in range(0, len(names), PART_KEYS):
        part = names[at : at + PART_KEYS]
        answer = await partition.write(partial(run, part), part)
        if isinstance(answer, RedisError):
            raise answer
