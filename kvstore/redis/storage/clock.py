"""The gateway's estimate of the nodes' clock.

A slot's primary decides when a key expires. So the gateway stores a record with a time to live, and
computes the primary's time from its expiry time. Between two such measurements it uses its
monotonic clock, so the wall clock of its machine does not matter. But the monotonic clock stands
still while the machine is suspended. So after a jump of the wall clock, commands wait for a new
measurement, as on a node (rule 50).

If the nodes' clocks are too far apart for that measurement, the gateway has only its own wall
clock. It then refuses times to live, as the nodes do, and measures until it has their time.
"""

import asyncio
import time
from datetime import UTC, datetime
from typing import Final

from kvstore.client import AsyncClient, ClientCore
from kvstore.client.lowlevel import Flow, async_run_flow, cluster_time
from kvstore.cluster.clock_vote import JUMP_MS, ROUND_TRIP_MS_MAX
from kvstore.cluster.old_forms import expiry_as_ttl
from kvstore.cluster.operations import CLOCKS, Failed, Put
from kvstore.common.redis_keys import CLOCK, NOTHING
from kvstore.common.tasks import shielded, start_logged
from kvstore.errors import DiskFull, KVError, OutcomeUnknown, Overloaded, Unavailable

MEASURE_INTERVAL_S: Final = 60.0
"""The interval between two measurements of the nodes' clock."""

SAMPLES: Final = 3
"""Number of samples in a measurement. Each sample is too high by the latency of its write, which
for the first one includes connecting. So the lowest sample is the best."""

POLL_S: Final = 0.1

PROBE_S: Final = 1.0
"""Timeout of the write that finds out whether the nodes refuse times to live."""

_NO_TIME: Final = "a time to live is refused, because no node knows the time. Run kvstore status"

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
        self._offset_us = _own_offset_us()
        """The nodes' clock minus our monotonic clock; at first estimated from our wall clock."""
        self._own_offset_us: int | None = None
        """Our wall clock minus our monotonic clock at the last measurement; None before one."""
        self.is_known = False
        """Whether the estimate is of a time that the nodes knew. If not, it may be ahead."""
        self.ttl_refusal = ""
        """Why the estimate is not fit for new deadlines; empty if it is."""
        self._fresh_until = 0.0
        self._measuring: asyncio.Task[KVError | None] | None = None

    def now_us(self) -> int:
        """Return the time in microseconds since 1970."""
        return _monotonic_us() + self._offset_us

    def now_ms(self) -> int:
        """Return the time in milliseconds since 1970."""
        return self.now_us() // 1_000

    def ttl_field(self, ttl_ms: int) -> int:
        """Return the `Put.ttl_ms` for an internal record that may expire a little early or late.

        It is a deadline if possible, which nodes accept even while their clocks are far apart.
        """
        return ttl_ms if self.ttl_refusal else expiry_as_ttl(self.now_ms() + ttl_ms)

    async def refresh(self, tag: bytes) -> None:
        """Refresh this gateway's estimate of the storage nodes' time, if the estimate is stale.

        Callers wait for the first measurement, and after a jump. Others run in the background.

        Args:
            tag: The key prefix for the temporary record that is written to measure the time. If the
                client's access token cannot write under this prefix, the gateway asks a node once.

        Raises:
            Unavailable: there is no valid estimate, and the tag's slot does not answer.
        """
        own_us = self._own_offset_us
        is_void = own_us is None or abs(_own_offset_us() - own_us) > 1_000 * JUMP_MS
        if not is_void and time.monotonic() < self._fresh_until:
            return
        if self._measuring is None or self._measuring.done():
            self._measuring = start_logged(self._measure(tag + CLOCK, is_void), "clock measurement")
        if is_void and (outage := await shielded(self._measuring)):
            raise Unavailable(f"the gateway cannot get the time from the nodes: {outage}")

    async def _measure(self, key: bytes, is_void: bool) -> KVError | None:
        """Update the estimate. Return the error if an outage has left it void."""
        own_us = _own_offset_us()
        lacks_time = is_void or bool(self.ttl_refusal)
        refusal = ""
        offsets_us = []
        told_us = None
        try:
            told_us = await self._told_offset_us()
            if lacks_time:
                if told_us is not None:
                    self._offset_us = told_us
                    self.is_known = True
                    self.ttl_refusal = ""
                refusal = await async_run_flow(self._client, _ttl_refusal, key)
            # R50: while the time is unknown, a time to live may count from a clock that is ahead.
            needs_samples = (told_us is not None or lacks_time) and not refusal
            for _ in range(SAMPLES if needs_samples else 0):
                begin_us = _monotonic_us()
                await self._client.put(key, None, ttl=MEASURE_INTERVAL_S)
                entry = await self._client.get_entry(key)
                if entry is not None and entry.expires_at is not None:
                    written = entry.expires_at - _EPOCH
                    then_us = written.total_seconds() * 1e6 - MEASURE_INTERVAL_S * 1e6
                    offsets_us.append(int(then_us) - begin_us)
        except KVError as error:  # a token that may not write here needs no times to live
            if is_void and not offsets_us and _is_outage(error):
                return error
        if offsets_us:
            self._offset_us, self.is_known = min(offsets_us), told_us is not None
            self.ttl_refusal = ""
        elif lacks_time and told_us is None:
            self.is_known = False
            self.ttl_refusal = refusal or _NO_TIME
            self._measuring = start_logged(self._measure_again(key), "clock measurement")
        self._own_offset_us = own_us
        self._fresh_until = time.monotonic() + MEASURE_INTERVAL_S
        return None

    async def _measure_again(self, key: bytes) -> KVError | None:
        await asyncio.sleep(POLL_S)
        return await self._measure(key, is_void=False)

    async def _told_offset_us(self) -> int | None:
        """Ask a node for the offset. Return None if a vote does not make its time known."""
        until_us = _monotonic_us() + 1_000 * ROUND_TRIP_MS_MAX
        while (asked_us := _monotonic_us()) < until_us:
            if told_ms := await async_run_flow(self._client, cluster_time):
                return 1_000 * told_ms - asked_us
            await asyncio.sleep(POLL_S)
        return None

    async def close(self) -> None:
        """Cancel the background task that measures the storage nodes' time, if it is running."""
        if self._measuring is not None:
            self._measuring.cancel()
            await asyncio.gather(self._measuring, return_exceptions=True)


def _ttl_refusal(core: ClientCore, deadline: float, key: bytes) -> Flow[str]:
    """Write a key with a time to live. Return the error if the clocks prevent that, or ""."""
    probe = Put(key, NOTHING, ttl_ms=int(1_000 * MEASURE_INTERVAL_S))
    outcome = yield from core.execute_one(probe, key, min(deadline, core.now() + PROBE_S))
    return outcome.detail if isinstance(outcome, Failed) and outcome.reason == CLOCKS else ""


def _is_outage(error: KVError) -> bool:
    has_answered = isinstance(error, DiskFull | Overloaded)
    return isinstance(error, Unavailable | OutcomeUnknown) and not has_answered


def _monotonic_us() -> int:
    return time.monotonic_ns() // 1_000


def _own_offset_us() -> int:
    return time.time_ns() // 1_000 - _monotonic_us()
