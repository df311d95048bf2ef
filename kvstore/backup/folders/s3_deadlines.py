"""Gives requests a deadline that their progress extends.

aiohttp's read timeout begins only when a request has been sent in full. Without this module, a
request waits for ever for a proxy's answer to ``CONNECT``, for ``100 Continue``, or for a server
that has stopped reading.

Progress is aiohttp's reading of the body, which waits until the socket has room. So the kernel must
queue only a little: megabytes would take longer than the read timeout to cross a slow link.
"""

from __future__ import annotations

import asyncio
import io
import socket
import sys
from collections.abc import AsyncIterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from aiobotocore.httpsession import AIOHTTPSession
from botocore.exceptions import ReadTimeoutError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

CHUNK_BYTES: Final = 32 << 10
"""The unit of progress, and the most that the kernel queues beyond what it has sent."""


class SessionWithDeadlines(AIOHTTPSession):  # type: ignore[misc]
    """Fails a request after its connect and read timeouts without any progress."""

    def __init__(
        self,
        *,
        timeout: tuple[float | None, float | None],
        connector_args: dict[str, Any],
        **options: Any,
    ) -> None:
        connector_args = {"socket_factory": _new_socket, **connector_args}
        super().__init__(timeout=timeout, connector_args=connector_args, **options)
        connect_s, read_s = timeout
        self._stall_s = (connect_s or 0) + read_s if read_s else None

    async def send(self, request: Any) -> Any:
        """Send one attempt of a request, and return the response."""
        stall_s = self._stall_s
        if stall_s is None:
            return await super().send(request)

        def extend() -> None:
            with suppress(RuntimeError):  # the deadline has passed, or the response came early
                deadline.reschedule(asyncio.get_running_loop().time() + stall_s)

        if request.body:
            request.body = _observed(request.body, extend)
        # Return with the headers. The read timeout covers the content, which can take minutes.
        request.stream_output = True
        try:
            async with asyncio.timeout(stall_s) as deadline:
                return await super().send(request)
        except TimeoutError as error:
            raise ReadTimeoutError(endpoint_url=request.url, error=error) from None


def _observed(body: Any, on_read: Callable[[], None]) -> object:
    """Return a body with the same content, which calls ``on_read`` for each chunk."""
    if isinstance(body, AsyncIterable):  # the user has turned on botocore's trailing checksums
        return _observed_chunks(body, on_read)
    content = body.getvalue() if isinstance(body, io.BytesIO) else body
    return _ObservedBytes(content.encode() if isinstance(content, str) else content, on_read)


class _ObservedBytes(io.BytesIO):
    def __init__(self, content: bytes, on_read: Callable[[], None]) -> None:
        super().__init__(content)
        self._on_read = on_read

    def read(self, size: int | None = -1) -> bytes:
        self._on_read()
        return super().read(size if size is None else min(size, CHUNK_BYTES))


async def _observed_chunks(
    body: AsyncIterable[bytes], on_read: Callable[[], None]
) -> AsyncIterator[bytes]:
    async for block in body:
        for start in range(0, len(block), CHUNK_BYTES):
            on_read()
            yield block[start : start + CHUNK_BYTES]


def _new_socket(address: tuple[Any, ...]) -> socket.socket:
    family, kind, protocol, *_ = address
    new = socket.socket(family, kind, protocol)
    if sys.platform != "win32":
        with suppress(AttributeError, OSError):  # not every system has this option
            new.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, CHUNK_BYTES)
    return new
