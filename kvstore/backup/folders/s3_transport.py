"""Sends botocore's requests so that they time out when they make no progress, and only then.

botocore's own timeouts would end a slow upload. The connect timeout also limits the sending of each
block of the body. The read timeout begins when the kernel has accepted the last block, and the
kernel accepts megabytes, which a slow link takes minutes to send. So blocks and the kernel's queue
must both be small. botocore has no option for either, but a handler of its event ``before-send``
may send the request itself.
"""

from __future__ import annotations

import copy
import io
import os
import socket
import threading
import time
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any, Final

from botocore import exceptions
from botocore.httpsession import URLLib3Session
from botocore.utils import get_environ_proxies

if TYPE_CHECKING:
    from collections.abc import Iterator

TIMEOUT_S: Final = 15.0
"""An attempt fails after this time without progress."""

BLOCK_BYTES: Final = 32 << 10
"""The unit of a transfer's progress, and the limit on unsent bytes in the kernel."""

CONNECTION_AGE_S_MAX: Final = 60.0
"""Older connections are not reused: a firewall may have dropped an idle one without notice."""


class Transport:
    """The connections to one server. This is thread-safe.

    Args:
        endpoint: The server's URL, for choosing the proxy.
        ca_bundle: The file of trusted certificates; None for the default of botocore.
    """

    def __init__(self, endpoint: str, ca_bundle: str | None) -> None:
        self._http = URLLib3Session(
            verify=ca_bundle or os.environ.get("REQUESTS_CA_BUNDLE") or True,
            proxies=get_environ_proxies(endpoint),
            timeout=TIMEOUT_S,
            socket_options=_socket_options(),
        )
        self._closed_at = time.monotonic()
        self._cancelled = threading.Event()
        """Shared by the requests that began since the last `cancel`."""

    def send(self, request: Any, **_: Any) -> Any:
        """Send one attempt of a request, and return the response.

        Raises:
            TimeoutError: the attempt made no progress. botocore does not retry this class, so the
                caller decides whether to wait again, and can first renew the folder's lock.
            InterruptedError: `cancel` was called. botocore does not retry this class either.
        """
        cancelled = self._cancelled
        progress_at = time.monotonic()
        if progress_at - self._closed_at > CONNECTION_AGE_S_MAX:
            self.close()

        def blocks(body: Any) -> Iterator[bytes]:
            nonlocal progress_at
            for block in _blocks(io.BytesIO(body) if isinstance(body, bytes) else body, cancelled):
                yield block
                progress_at = time.monotonic()

        attempt = copy.copy(request)  # botocore rewinds the original's body for a retry
        if request.body:
            attempt.body = blocks(request.body)
        if int(request.headers.get("Content-Length", 0)) <= BLOCK_BYTES:
            # Waiting for "100 Continue" would add a round trip, to save at most one block.
            attempt.headers.pop("Expect", None)
        try:
            return self._http.send(attempt)
        except (exceptions.ConnectionError, exceptions.HTTPClientError) as error:
            if cancelled.is_set():
                raise InterruptedError from error
            # The class does not tell: a timeout while sending is reported as a closed connection.
            if time.monotonic() - progress_at < TIMEOUT_S:
                raise
            self.close()  # the idle connections are probably dead too
            raise TimeoutError from error

    def read(self, body: Any) -> bytes:
        """Download the body of a response."""
        with closing(body):
            return b"".join(_blocks(body, self._cancelled))

    def cancel(self) -> None:
        """Make the running uploads and downloads fail at their next block."""
        cancelled = self._cancelled
        self._cancelled = threading.Event()
        cancelled.set()

    def close(self) -> None:
        """Close each connection once no request uses it. Later requests open new ones."""
        self._closed_at = time.monotonic()
        self._http.close()


def _blocks(file: Any, cancelled: threading.Event) -> Iterator[bytes]:
    while block := file.read(BLOCK_BYTES):
        if cancelled.is_set():
            raise InterruptedError
        yield block


def _socket_options() -> list[tuple[int, int, int]]:
    options: list[tuple[int, int, int]] = [(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)]
    with suppress(AttributeError, OSError), socket.socket() as probe:  # not every system has this
        short_queue = (socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, BLOCK_BYTES)
        probe.setsockopt(*short_queue)
        options.append(short_queue)
    return options
