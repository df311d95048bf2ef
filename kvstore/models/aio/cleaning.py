"""Evicts downloaded revisions from this machine's cache, except those locked by a `HeldCopy`."""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore.client import AsyncClient
from kvstore.client.lowlevel import cluster_id_of
from kvstore.errors import AuthError, BadRequest, CorruptValue, Unavailable
from kvstore.models.aio.records import AsyncRecords
from kvstore.models.cache import Cache, CachedCopy
from kvstore.models.index import Index, Revision

_UNUSED_S: Final = 3_600.0
"""Idle time in seconds after which a download evicts the cached copy of a deleted revision.

A program may still be reading a copy that was requested more recently.
"""

_SPARE_BYTES: Final = 1 << 20
"""An allowance for disk overhead: partly used blocks, folders and the manifest."""


class AsyncCleaner:
    """Decides which downloaded model revisions to evict from the local cache.

    Args:
        client: A client of the cluster.
        cache: The local cache of downloaded revisions.
        limit: The size limit of the cache in bytes; None to be limited only by the disk.
    """

    def __init__(self, client: AsyncClient, cache: Cache, limit: int | None) -> None:
        self._client = client
        self._records = AsyncRecords(client)
        self._cache = cache
        self._limit = limit

    async def clean(self, limit: int | None) -> list[Path]:
        """Clean the local model cache, and return the folders that were removed.

        First remove the model revisions that were deleted from the store. Then, if ``limit`` is
        given, evict the least recently used revisions until the cache has at most ``limit`` bytes.
        """
        copies = await asyncio.to_thread(self._cache.copies)
        removed = [
            copy.folder
            for copy, index in await self._with_indexes(copies)
            if _is_removed(copy, index) and await asyncio.to_thread(copy.remove)
        ]
        if limit is not None:
            copies = [copy for copy in copies if copy.folder not in removed]
            removed += await asyncio.to_thread(_evict, copies, await self._size(copies) - limit)
        return removed

    async def remove_stale(self, name: str) -> None:
        """Evict a model's cached revisions that were deleted from the store and are idle.

        A cached revision is idle if it has not been requested for `_UNUSED_S` seconds.
        """
        copies = await asyncio.to_thread(self._cache.copies)
        old = [c for c in copies if c.model == name and c.cluster and c.unused_s >= _UNUSED_S]
        with suppress(Unavailable):  # the next download tries again
            for copy, index in await self._with_indexes(old):
                if _is_removed(copy, index):
                    await asyncio.to_thread(copy.remove)

    async def make_room(self, size: int, revision: Revision) -> None:
        """Evict cached revisions until ``size`` more bytes fit on the disk and in the cache limit.

        Revisions that were deleted from the store are evicted first. ``revision``, the one being
        downloaded, is never evicted. Nor is a model's current revision or a revision with an alias,
        because a program might be serving it without having marked it as in use (`HeldCopy`).
        """
        copies = await asyncio.to_thread(self._cache.copies)
        free = await asyncio.to_thread(self._cache.free_bytes)
        excess = size + _SPARE_BYTES - free
        if self._limit is not None:
            excess = max(excess, size + await self._size(copies) - self._limit)
        if excess <= 0:
            return
        known = await self._with_indexes([copy for copy in copies if not copy.is_of(revision)])
        known.sort(key=lambda pair: not _is_removed(*pair))
        spare = [copy for copy, index in known if not any(map(copy.is_of, index.served()))]
        if size <= free + await self._size(spare):  # otherwise the download fails anyway
            await asyncio.to_thread(_evict, spare, excess)

    async def _size(self, copies: list[CachedCopy]) -> int:
        return sum([await asyncio.to_thread(copy.size) for copy in copies])

    async def _with_indexes(self, copies: list[CachedCopy]) -> list[tuple[CachedCopy, Index]]:
        """Pair each locally cached model revision with its model's `Index` record from the store.

        Revisions downloaded from other clusters, or whose `Index` cannot be read, are left out.
        """
        ours = [copy for copy in copies if copy.cluster in ("", cluster_id_of(self._client))]
        indexes = {}
        for model in {copy.model for copy in ours}:
            with suppress(AuthError, BadRequest, CorruptValue):  # skip unreadable models
                indexes[model] = await self._records.index(model)
        return [(copy, indexes[copy.model]) for copy in ours if copy.model in indexes]


def _is_removed(copy: CachedCopy, index: Index) -> bool:
    return not any(map(copy.is_of, index.revisions))


def _evict(copies: list[CachedCopy], size: int) -> list[Path]:
    """Delete cached model revisions, in the given order, until ``size`` bytes are freed.

    Revisions that are in use are skipped. Returns the folders that were deleted.
    """
    removed = []
    for copy in copies:
        if size <= 0:
            break
        freed = copy.size()
        if copy.remove():
            size -= freed
            removed.append(copy.folder)
    return removed
