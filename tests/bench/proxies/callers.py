"""HTTP callers that cost little CPU time, so that one process can overload nodes with whole cores.

A request needs no task and no timer. The callers share a pool of keep-alive connections.
"""

import asyncio
import gc
import time
from collections import Counter
from collections.abc import Callable
from itertools import count
from typing import Final, NamedTuple, cast

import uvloop

from kvstore.cli.local.local_cluster import HOST

CONNECTIONS: Final = 3_500
"""The size of the pool, which is far above the proxies' limits."""

TIMEOUT_S: Final = 5.0
TICK_S: Final = 0.002
TICK_REQUESTS_MAX: Final = 200
"""A process that has fallen behind must still read responses. It then offers a lower rate."""

CLOSED_LOOP_CALLERS: Final = 64
MANY_CALLERS: Final = 1_000
CLOSED_LOOP_S: Final = 3.0
OVERLOAD_HALF_S: Final = 5.0
FACTOR: Final = 5
RECOVERY_S: Final = 2.0
NO_ANSWER: Final = 0


class Figures(NamedTuple):
    """The results of one run."""

    closed_loop: float
    """Successes a second."""
    offered: float
    """The rate of the overload, as a multiple of `closed_loop`."""
    served: float
    """Successes a second in the second half of the overload, as a share of `closed_loop`."""
    unclear: float
    """The share of the overload that got neither success nor 429."""
    failed_later: float
    """The share of failures at half the rate of the closed loop, after `RECOVERY_S`."""
    failed_of_many: float
    """The share of failures of a closed loop with `MANY_CALLERS`."""


class _Connection(asyncio.Protocol):
    """A keep-alive connection for one request at a time."""

    transport: asyncio.Transport

    def __init__(self, idle: list[_Connection]) -> None:
        self._idle = idle
        self._received = b""
        self._sent_at = 0.0
        self.on_status: Callable[[int], object] | None = None
        """Gets the status of the request in progress."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._idle.append(self)

    def send(self, request: bytes, on_status: Callable[[int], object]) -> None:
        self.on_status = on_status
        self._sent_at = time.monotonic()
        self.transport.write(request)

    def abort_if_late(self, now: float) -> None:
        if self.on_status is not None and now - self._sent_at > TIMEOUT_S:
            self.transport.abort()

    def data_received(self, data: bytes) -> None:
        self._received += data
        head, ended, body = self._received.lower().partition(b"\r\n\r\n")
        length = head.partition(b"content-length:")[2].split(None, 1) or [b"0"]
        if ended and len(body) >= int(length[0]):
            self._received = b""
            if b"connection: close" in head:
                self.transport.close()
            else:
                self._idle.append(self)
            self._finish(int(head[9:12]))

    def connection_lost(self, exc: Exception | None) -> None:
        if self in self._idle:
            self._idle.remove(self)
        self._finish(NO_ANSWER)

    def _finish(self, status: int) -> None:
        on_status, self.on_status = self.on_status, None
        if on_status is not None:
            on_status(status)


class Statuses(Counter[int]):
    """The number of responses with each status."""

    def add(self, status: int) -> None:
        """Count a response."""
        self[status] += 1

    @property
    def successes(self) -> int:
        """The number of successes. The gets ask for keys that do not exist."""
        return self[201] + self[404]

    @property
    def failures(self) -> int:
        """The number of other responses, and of requests without one."""
        return self.total() - self.successes


class Callers:
    """Sends requests of one method, each for a new key."""

    def __init__(self, port: int, token: str, method: str) -> None:
        self._port = port
        self._numbers = count()
        self._connections: list[_Connection] = []
        self._idle: list[_Connection] = []
        body = "x" * 100 if method == "PUT" else ""
        self._request = (
            f"{method} /v1/kv/key:%d HTTP/1.1\r\nHost: {HOST}\r\nAuthorization: Bearer {token}\r\n"
            f"Content-Type: application/octet-stream\r\nContent-Length: {len(body)}\r\n\r\n{body}"
        ).encode()

    async def renew_pool(self) -> None:
        """Abort the requests that have timed out, and replace the closed connections."""
        now = time.monotonic()
        for connection in self._connections:
            connection.abort_if_late(now)
        self._connections = [each for each in self._connections if not each.transport.is_closing()]
        connect = asyncio.get_running_loop().create_connection
        while len(self._connections) < CONNECTIONS:
            _, made = await connect(lambda: _Connection(self._idle), HOST, self._port)
            self._connections.append(made)

    async def keep_pool(self) -> None:
        """Renew the pool until this is cancelled."""
        while True:
            await asyncio.sleep(0.2)
            await self.renew_pool()

    async def closed_loop(self, callers: int, seconds: float) -> Statuses:
        """Let each caller send one request after another, and pause after a failure."""
        end = time.monotonic() + seconds
        statuses = Statuses()

        async def repeat() -> None:
            while time.monotonic() < end:
                status: asyncio.Future[int] = asyncio.get_running_loop().create_future()
                self._send(status.set_result)
                statuses.add(await status)
                if status.result() not in (201, 404):
                    await asyncio.sleep(1)

        await asyncio.gather(*(repeat() for _ in range(callers)))
        return statuses

    async def open_loop(self, rate: float, seconds: float, statuses: Statuses) -> None:
        """Begin requests at a fixed rate, whether or not earlier ones have ended.

        The rate is lower while all connections of the pool are in use.
        """
        begun = time.monotonic()
        sent = 0
        while (elapsed_s := time.monotonic() - begun) < seconds:
            for _ in range(min(TICK_REQUESTS_MAX, len(self._idle), int(elapsed_s * rate) - sent)):
                self._send(statuses.add)
                sent += 1
            await asyncio.sleep(TICK_S)

    async def finish(self) -> None:
        """Wait until no request is in progress."""
        while any(each.on_status for each in self._connections):  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    def _send(self, on_status: Callable[[int], object]) -> None:
        if self._idle:
            self._idle.pop().send(self._request % next(self._numbers), on_status)
        else:
            on_status(NO_ANSWER)


async def _measure(callers: Callers) -> Figures:
    await callers.renew_pool()
    renewing = asyncio.create_task(callers.keep_pool())
    await callers.closed_loop(CLOSED_LOOP_CALLERS, CLOSED_LOOP_S)  # the proxy connects meanwhile
    closed_loop = await callers.closed_loop(CLOSED_LOOP_CALLERS, CLOSED_LOOP_S)
    capacity = closed_loop.successes / CLOSED_LOOP_S
    overload, later = Statuses(), Statuses()
    await callers.open_loop(FACTOR * capacity, OVERLOAD_HALF_S, overload)
    at_half = overload.successes
    await callers.open_loop(FACTOR * capacity, OVERLOAD_HALF_S, overload)
    served = (overload.successes - at_half) / OVERLOAD_HALF_S
    await asyncio.sleep(RECOVERY_S)
    await callers.open_loop(capacity / 2, 1, later)
    await callers.finish()
    many = await callers.closed_loop(MANY_CALLERS, CLOSED_LOOP_S)
    renewing.cancel()
    return Figures(
        closed_loop=capacity,
        offered=overload.total() / (2 * OVERLOAD_HALF_S) / capacity,
        served=served / capacity,
        unclear=(overload.failures - overload[429]) / overload.total(),
        failed_later=later.failures / later.total(),
        failed_of_many=many.failures / many.total(),
    )


def measure(port: int, token: str, method: str) -> Figures:
    """Run a closed loop, then an overload, and then a closed loop with many callers."""
    gc.disable()
    return uvloop.run(_measure(Callers(port, token, method)))
