"""Bounds the memory of listings and batches.

Nobody knows how much a read will return. So a request reserves the most that it can need, out of a
common budget, and waits in a FIFO queue until that is free. Its *reservation* ends when its
response is encoded. It never waits for an HTTP client meanwhile: bodies and responses wait in the
`spool`.

It does wait for the cluster, so requests for a stopped slot could take the whole budget. Therefore,
if the queue stops moving, all slots are probed. Those that do not answer are *silent*:

- The reservations that were held during the probe are *stuck*. The budget grows by their size, at
  most by half, and the queue moves again.
- A request that needs a silent slot gives up its reservation, and waits for the slot without one.
  Shortly before its deadline it runs anyway, and its reads of silent slots fail at once.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final

from kvstore.common.tasks import start_logged
from kvstore.http.cluster_client import ClusterClient
from kvstore.http.problems import ProblemError

STALL_S: Final = 0.25
"""If requests wait, and no reservation has begun for this long, the slots are probed."""

PROBE_S: Final = 0.75
"""Time within which a slot must answer a probe."""

LAST_ATTEMPT_S: Final = 1.0
"""Time before its deadline at which a request stops waiting for silent slots; at most a quarter of
its timeout. After half of that time it stops waiting for a reservation too."""


class _NeedsSilentSlotsError(Exception):
    def __init__(self, slots: set[int]) -> None:
        self.slots = slots


@dataclass(eq=False, slots=True)
class Reservation:
    """The memory that one request has reserved, or waits for."""

    size_bytes: int
    begun: asyncio.Future[None]
    silent: Collection[int]
    """The slots that the request can wait for; none in its last attempt."""
    is_stuck: bool = False

    def needs(self, slots: Collection[int]) -> None:
        """If one of these slots is silent, end the reservation, to repeat the work later.

        So call this only before the request has written anything.
        """
        if self.silent and (needed := {slot for slot in slots if slot in self.silent}):
            raise _NeedsSilentSlotsError(needed)


class Reservations:
    """The queue of all listings and batches of a node.

    Args:
        client: Probes the slots, and knows which are silent.
        bytes_max: The budget.
    """

    def __init__(self, client: ClusterClient, bytes_max: int) -> None:
        self._client = client
        self._bytes_max = bytes_max
        self._loop = asyncio.get_running_loop()
        self._queue: deque[Reservation] = deque()
        self._running: set[Reservation] = set()
        self._used_bytes = 0
        self._stuck_bytes = 0
        """The part of `_used_bytes` that belongs to stuck reservations."""
        self._moved_at = 0.0
        self.requests = 0
        """The number of requests that have a reservation, or wait."""
        self._monitor: asyncio.Task[None] | None = None
        self._probed = asyncio.Event()
        self.thread: Final = ThreadPoolExecutor(1, thread_name_prefix="http-reservations")
        """Decodes and encodes for one request at a time. Decoded values can be fifty times as
        large as their records, and more threads would only share the GIL."""

    def has_room(self, size_bytes: int) -> bool:
        """Whether a reservation of this size would begin at once, and no slot is silent."""
        is_clear = not (self._queue or self._client.silent_slots)
        return is_clear and self._used_bytes + size_bytes <= self._bytes_max

    async def run[T](
        self, work: Callable[[Reservation], Awaitable[T]], size_bytes: int, deadline: float
    ) -> T:
        """Call `work` with a reservation of `size_bytes`, and return its result.

        Raises:
            ProblemError: 429, if no memory was free before `deadline`, on the client's clock.
        """
        now = self._client.core.now
        last_attempt_s = min(LAST_ATTEMPT_S, (deadline - now()) / 4)
        may_wait = True
        self.requests += 1
        try:
            while True:
                reservation = Reservation(
                    min(size_bytes, self._bytes_max // 2), self._loop.create_future(), ()
                )
                try:
                    await self._begin(reservation, deadline - last_attempt_s / 2 - now())
                    if may_wait:
                        reservation.silent = self._client.silent_slots
                    return await work(reservation)
                except _NeedsSilentSlotsError as error:
                    slots = error.slots
                finally:
                    self._end(reservation)
                may_wait = await self._wait_for(slots, deadline - last_attempt_s - now())
        finally:
            self.requests -= 1
            if not self.requests and self._monitor is not None:
                self._monitor.cancel()
                self._monitor = None
                self._client.silent_slots.clear()

    def shrink(self, reservation: Reservation, size_bytes: int) -> None:
        """Lower the reservation of a running request that turns out to need at most this."""
        freed_bytes = max(0, reservation.size_bytes - size_bytes)
        reservation.size_bytes -= freed_bytes
        self._used_bytes -= freed_bytes
        if reservation.is_stuck:
            self._stuck_bytes -= freed_bytes
        self._start_next()

    async def _begin(self, reservation: Reservation, within_s: float) -> None:
        self._queue.append(reservation)
        self._start_next()
        if reservation.begun.done():
            return
        if self._monitor is None:
            self._monitor = start_logged(self._find_silent_slots(), "probes of slots")
        try:
            async with asyncio.timeout(within_s):
                await reservation.begun
        except TimeoutError:
            raise ProblemError(
                "overloaded", "Too many listings and batches are waiting at this node."
            ) from None

    def _end(self, reservation: Reservation) -> None:
        if reservation in self._running:
            self._running.remove(reservation)
            self.shrink(reservation, 0)
        else:
            self._start_next()

    def _start_next(self) -> None:
        limit = self._bytes_max + min(self._stuck_bytes, self._bytes_max // 2)
        while self._queue:
            reservation = self._queue[0]
            if not reservation.begun.cancelled():
                if self._used_bytes + reservation.size_bytes > limit:
                    return
                self._used_bytes += reservation.size_bytes
                self._running.add(reservation)
                self._moved_at = self._loop.time()
                reservation.begun.set_result(None)
            self._queue.popleft()

    async def _wait_for(self, slots: set[int], within_s: float) -> bool:
        """Wait until none of these slots is silent; return whether that happened in time."""
        try:
            async with asyncio.timeout(within_s):
                while not slots.isdisjoint(self._client.silent_slots):
                    await self._probed.wait()
        except TimeoutError:
            return False
        return True

    async def _find_silent_slots(self) -> None:
        """Probe all slots while the queue does not move, and silent slots until they answer."""
        client = self._client
        while True:
            await asyncio.sleep(STALL_S)
            if self._queue and self._loop.time() - self._moved_at >= STALL_S:
                running = set(self._running)
                await client.probe(None, PROBE_S)
                if client.silent_slots:
                    self._mark_stuck(running & self._running)
            elif client.silent_slots:
                await client.probe([*client.silent_slots], PROBE_S)
            self._probed.set()
            self._probed.clear()

    def _mark_stuck(self, reservations: set[Reservation]) -> None:
        for reservation in reservations:
            if not reservation.is_stuck:
                reservation.is_stuck = True
                self._stuck_bytes += reservation.size_bytes
        self._start_next()
