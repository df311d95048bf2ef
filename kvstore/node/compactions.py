"""Carries out `kvstore compact` on a running node: first the erasure, then the files' rewrite.

The erasure removes deleted keys from the key logs (`cluster.scheduling.erasure`). If it fails, the
files are rewritten nevertheless, because the operator may need the space.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from kvstore.cluster.scheduling.erasure import Erasure
from kvstore.node.tasks import Tasks
from kvstore.storage.engine import CompactionStatus, Engine
from kvstore.storage.tick_store import TickStore

POLL_S: Final = 0.05


class Compactions:
    """The compactions that an operator requests, one at a time.

    Args:
        erasure: Works in the ticks of the replication core.
        store: Buffers the writes of a tick.
        engine: Rewrites the files.
        tasks: The node's background tasks.
        wake: Starts a tick.
    """

    def __init__(
        self,
        erasure: Erasure,
        store: TickStore,
        engine: Engine,
        tasks: Tasks,
        wake: Callable[[], None],
    ) -> None:
        self._erasure = erasure
        self._store = store
        self._engine = engine
        self._tasks = tasks
        self._wake = wake
        self._is_erasing = False
        self._erasure_error = ""

    def start(self) -> None:
        """Start a compaction, unless one is running."""
        if self.status().state != "running":
            self._is_erasing = True
            self._tasks.start(self._compact(), "compaction")

    def status(self) -> CompactionStatus:
        """Return the progress of the last compaction."""
        if self._is_erasing:
            return CompactionStatus("running")
        return replace(self._engine.compaction_status(), erasure_error=self._erasure_error)

    async def _compact(self) -> None:
        try:
            self._erasure_error = await self.erase()
            self._engine.compact()
        finally:
            self._is_erasing = False

    async def erase(self) -> str:
        """Remove the old deletes from this node's key logs. Return why some remain, or ""."""
        erasure = self._erasure
        self._wake()  # sets the core's time
        erasure.start()
        while erasure.is_running:  # noqa: ASYNC110 - the core has no events
            await asyncio.sleep(POLL_S)
        self._store.flush()
        if erasure.failed_slots:
            return (
                f"{erasure.failed_slots} of its slots take no writes or are damaged, or the node"
                " does not know the time; run the command again when `kvstore status` shows no"
                " problems"
            )
        if erasure.undated_slots:
            return (
                "their age is unknown, because the time of their deletion is missing or wrong; run"
                " the command again after twice --key-log-minutes (20 minutes by default)"
            )
        return ""
