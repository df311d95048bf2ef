"""The gateway's estimate of the nodes' clock.

A slot's primary decides when a key expires. So the gateway stores a record with a time to live, and
computes the primary's time from its expiry time. Between two such measurements it uses its
monotonic clock, so the wall clock of its machine does not matter.
"""

from __future__ import annotations

import asyncio
import time
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from kvstore.client.lowlevel import async_run_flow, cluster_time
from kvstore.common.tasks import start_logged
from kvstore.errors import KVError
from kvstore.redis.storage.records import CLOCK

if TYPE_CHECKING:
    from kvstore.client import AsyncClient

MEASURE_INTERVAL_S: Final = 60.0
"""The interval between two measurements of the nodes' clock."""

SAMPLES: Final = 3
"""Number of samples in a measurement. Each sample is too high by the latency of its write, which
for the first one includes connecting. So the lowest sample is the best."""

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


class Clock:
    """The Redis gateway's estimate of the current time on the storage nodes.

    The nodes' time matters because they decide when a key expires. Its offset from the gateway's
    own clock is measured periodically.

    Args:
        client: A client of the cluster.
    """

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._offset_us = time.time_ns() // 1_000 - _monotonic_us()
        """The nodes' clock minus our monotonic clock; at first estimated from our wall clock."""
        self._fresh_until = 0.0
        self._measuring: asyncio.Task[None] | None = None

    def now_us(self) -> int:
        """Return the time in microseconds since 1970."""
        return _monotonic_us() + self._offset_us

    def now_ms(self) -> int:
        """Return the time in milliseconds since 1970."""
        return self.now_us() // 1_000

    async def refresh(self, tag: bytes) -> None:
        """Refresh this gateway's estimate of the storage nodes' time, if the estimate is stale.

        Callers wait only for the very first measurement. Later ones run in the background.

        Args:
            tag: The key prefix for the temporary record that is written to measure the time. If the
                client's access token cannot write under this prefix, the gateway asks a node once.
        """
        if time.monotonic() < self._fresh_until:
            return
        is_first = not self._fresh_until
        if self._measuring is None or self._measuring.done():
            self._measuring = start_logged(self._measure(tag + CLOCK), "clock measurement")
        if is_first:
            await asyncio.shield(self._measuring)

    async def _measure(self, key: bytes) -> None:
        offsets_us = []
        try:
            asked_us = _monotonic_us()
            told_ms = await async_run_flow(self._client, cluster_time)
            # R50: while the time is unknown, a time to live may count from a clock that is ahead.
            is_first = not self._fresh_until
            if told_ms and is_first:
                self._offset_us = 1_000 * told_ms - asked_us
            for _ in range(SAMPLES if told_ms or is_first else 0):
                begin_us = _monotonic_us()
                await self._client.put(key, None, ttl=MEASURE_INTERVAL_S)
                entry = await self._client.get_entry(key)
                if entry is not None and entry.expires_at is not None:
                    written = entry.expires_at - _EPOCH
                    then_us = written.total_seconds() * 1e6 - MEASURE_INTERVAL_S * 1e6
                    offsets_us.append(int(then_us) - begin_us)
        except KVError:  # a token that may not write here needs no times to live
            pass
        if offsets_us:
            self._offset_us = min(offsets_us)
        self._fresh_until = time.monotonic() + MEASURE_INTERVAL_S

    async def close(self) -> None:
        """Cancel the background task that measures the storage nodes' time, if it is running."""
        if self._measuring is not None:
            self._measuring.cancel()
            await asyncio.gather(self._measuring, return_exceptions=True)


def _monotonic_us() -> int:
    return time.monotonic_ns() // 1_000
