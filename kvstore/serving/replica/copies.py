"""Manages a replica's local copies of revisions: the one to start, and the one served last.

The copy that was served last stays held while another revision is tried, so neither `clean` nor a
download removes it. A file beside the copies names it, so that a replica finds it after a restart,
even if its revision has been deleted from the store.
"""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore.common.tasks import start_awaited
from kvstore.errors import KVError
from kvstore.models import AsyncRegistry, HeldCopy
from kvstore.models.cache import Cache
from kvstore.models.index import Index

_LAST_SERVED_FILE: Final = ".last-served"


class Copies:
    """A model replica's downloaded revisions in the local cache, locked against eviction."""

    def __init__(self, registry: AsyncRegistry, model: str) -> None:
        self._registry = registry
        self._model = model
        self._cache = Cache(None)
        self._last_served: HeldCopy | None = None
        self._downloads: dict[int, asyncio.Task[HeldCopy]] = {}

    async def hold(self, number: int) -> HeldCopy:
        """Download or repair the cached copy of a revision, and lock it against eviction.

        If the download fails, use an intact copy that is already on disk.
        """
        try:
            return await self._registry.hold(self._model, number)
        except KVError, OSError:
            with suppress(KVError, OSError):
                return await self._hold_offline(number)
            raise

    def download(self, number: int) -> asyncio.Task[HeldCopy]:
        """Return the task that downloads model revision ``number``, starting the task if needed.

        The task also locks the files against cache eviction. It keeps running while the inference
        engine is restarted.
        """
        if number not in self._downloads:
            self._downloads[number] = start_awaited(self.hold(number))
        return self._downloads[number]

    async def drop_downloads(self, *, but: int = 0) -> None:
        """Cancel running model downloads, and unlock finished ones so that they can be evicted.

        The download of revision ``but`` is left alone.
        """
        for number in self._downloads.keys() - {but}:
            task = self._downloads[number]
            task.cancel()
            await asyncio.wait({task})
            del self._downloads[number]
            if not task.cancelled() and task.exception() is None:
                task.result().close()

    def remember(self, folder: Path) -> None:
        """Keep the revision in ``folder`` as the fallback in case another revision fails to start.

        The folder is locked against cache eviction, and its name is saved on disk so that it
        survives a restart. The previous fallback is unlocked.
        """
        self.release()
        with suppress(OSError):  # the cache may be full or read-only
            self._last_served = HeldCopy(folder)
            folder.with_name(_LAST_SERVED_FILE).write_text(folder.name, "ascii")

    def forget(self) -> None:
        """Stop keeping the last served revision as a fallback, because its model was deleted."""
        if self._last_served is not None:
            with suppress(OSError):
                self._last_served.folder.with_name(_LAST_SERVED_FILE).unlink()
        self.release()

    def release(self) -> None:
        """Unlock the cached revision that was served last, so that other processes may evict it."""
        if self._last_served is not None:
            self._last_served.close()
            self._last_served = None

    async def recall(self, index: Index) -> int:
        """Return the number of the model revision last served before a restart; 0 if unavailable.

        If that revision has since been deleted from the registry, also lock its cached files
        against eviction. The replica may need them as a fallback, and cannot download them again.

        Args:
            index: The model's registry entry.
        """
        with suppress(KVError, OSError, ValueError):
            folder = self._read_last_served()
            number = int(folder.name.partition("-")[0])
            if any(self._cache.folder_of(self._model, each) == folder for each in index.revisions):
                # Do not lock the copy: it can be downloaded again, so it may be evicted to make
                # room for the wanted revision.
                return number
            if index.deleted_up_to < number <= index.last:
                copy = await self._hold_offline(number)
                if copy.folder == folder:  # otherwise the file is about another cluster
                    self._last_served = copy
                    return number
                copy.close()
        return 0

    def _read_last_served(self) -> Path:
        parent = self._cache.folder_of_model(self._model)
        return parent / (parent / _LAST_SERVED_FILE).read_text("ascii")

    async def _hold_offline(self, number: int) -> HeldCopy:
        return HeldCopy(await self._registry.download(self._model, number, offline=True))
