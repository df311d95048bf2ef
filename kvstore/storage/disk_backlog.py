"""Write backpressure: throttles writes before a slow disk makes the engine stall.

RocksDB collects writes in memory and moves them to files in the background. If the disk is too
slow, it first delays writes and then stops them. A write blocks the event loop, so the node would
stop answering even the failure detector. So the node throttles earlier: it first delays large
writes, and then refuses all writes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvstore.storage.engine import Engine
    from kvstore.storage.group_commit import Commit

CHECK_INTERVAL_MS: Final = 250
"""Minimum time between measurements of the backlog.

Even the fastest disk writes only a fraction of the engine's buffers in this time.
"""

DELAY_LARGE_WRITES_ABOVE: Final = 0.5
"""Value of `Engine.backlog` above which large writes are delayed."""

STOP_WRITES_ABOVE: Final = 1.0
"""Value of `Engine.backlog` above which all writes are refused."""


class DiskBacklog:
    """Tracks how far the disk lags behind the storage engine's writes, and whether to throttle.

    Args:
        engine: The storage engine.
        commit: The object that commits batches to the engine. Its batch count shows whether
            anything was written since the last measurement.
    """

    def __init__(self, engine: Engine, commit: Commit) -> None:
        self._engine = engine
        self._commit = commit
        self._batches = 0
        self._checked_ms = 0
        self._backlog = 0.0
        self.delays_large_writes = False
        """Whether large writes should wait."""
        self.stops_writes = False
        """Whether the node should accept no writes."""

    def tick(self, now_ms: int) -> None:
        """Measure how far the disk lags behind the writes, and decide whether to throttle them.

        The node's timer calls this. It measures at most once every `CHECK_INTERVAL_MS`.
        """
        batches = self._commit.batches
        is_unchanged = batches == self._batches and not self._backlog
        if is_unchanged or now_ms - self._checked_ms < CHECK_INTERVAL_MS:
            return
        self._batches = batches
        self._checked_ms = now_ms
        self._backlog = self._engine.backlog()
        self.delays_large_writes = self._backlog > DELAY_LARGE_WRITES_ABOVE
        self.stops_writes = self._backlog > STOP_WRITES_ABOVE
