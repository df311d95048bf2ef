"""Sends botocore's requests so that they time out when they make no progress, and only then.

botocore's own timeouts would end a slow upload. The connect timeout also limits the sending of each
block of the body. The read timeout begins when the kernel has accepted the last block, and the
kernel accepts megabytes, which a slow link takes minutes to send. So blocks and the kernel's queue
must both be small. botocore has no option for either, but a handler of its event ``before-send``
may send the request itself.

Nothing can interrupt another thread's wait for a silent server. So each attempt runs on its own
thread, which is left to time out if the request is cancelled.
"""

import copy
import io
import os
import socket
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import wait
from contextlib import closing, suppress
from threading import Event
from typing import Any, Final

from botocore import exceptions
from botocore.httpsession import URLLib3Session
from botocore.utils import get_environ_proxies

from kvstore.common.threads import on_daemon_thread

TIMEOUT_S: Final = 15.0
"""An attempt fails after this time without progress."""

CANCELLED_TIMEOUT_S: Final = 2.0
"""The limit on an attempt after Ctrl-C. It lets a server that responds release the lock."""

BLOCK_BYTES: Final = 32 << 10
"""The unit of a transfer's progress, and the limit on unsent bytes in the kernel."""

CONNECTION_AGE_S_MAX: Final = 60.0
"""Older connections are not reused: a firewall may have dropped an idle one without notice."""

_TCP_NOTSENT_LOWAT: Final = {"linux": 25, "darwin": 0x201}
"""`socket` lacks this constant if Python was built with old headers, as conda-forge's is."""


class Transport:
    """The connections to one server. This is thread-safe.

    Args:
        endpoint: The server's URL, for choosing the proxy.
        ca_bundle: The file of trusted certificates; None for the default of botocore.
        cancelled: While this is set, transfers of more than one block fail, other requests get
            `CANCELLED_TIMEOUT_S`, and botocore does not retry.
    """

    def __init__(self, endpoint: str, ca_bundle: str | None, cancelled: Event) -> None:
        self._http = URLLib3Session(
            verify=ca_bundle or os.environ.get("REQUESTS_CA_BUNDLE") or True,
            proxies=get_environ_proxies(endpoint),
            timeout=TIMEOUT_S,
            socket_options=_socket_options(),
        )
        self._closed_at = time.monotonic()
        self._cancelled = cancelled

    def send(self, request: Any, **_: Any) -> Any:
        """Send one attempt of a request, and return the response.

        Raises:
            TimeoutError: the attempt made no progress. botocore does not retry this class, so the
                caller decides whether to wait again, and can first renew the folder's lock.
            InterruptedError: the request was cancelled.
        """
        progress_at = time.monotonic()
        if progress_at - self._closed_at > CONNECTION_AGE_S_MAX:
            self.close()

        def blocks(body: Any) -> Iterator[bytes]:
            nonlocal progress_at
            for block in self._blocks(io.BytesIO(body) if isinstance(body, bytes) else body):
                yield block
                progress_at = time.monotonic()

        attempt = copy.copy(request)  # botocore rewinds the original's body for a retry
        if request.body:
            attempt.body = blocks(request.body)
        if int(request.headers.get("Content-Length", 0)) <= BLOCK_BYTES:
            # Waiting for "100 Continue" would add a round trip, to save at most one block.
            attempt.headers.pop("Expect", None)
        try:
            return self._wait_for(lambda: self._http.send(attempt))
        except (exceptions.ConnectionError, exceptions.HTTPClientError) as error:
            if self._cancelled.is_set():
                raise InterruptedError from error
            # The class does not tell: a timeout while sending is reported as a closed connection.
            if time.monotonic() - progress_at < TIMEOUT_S:
                raise
            self.close()  # the idle connections are probably dead too
            raise TimeoutError from error

    def needs_retry(self, **_: Any) -> bool | None:
        """Handle botocore's event after an attempt. None leaves the decision to botocore."""
        return False if self._cancelled.is_set() else None

    def read(self, body: Any) -> bytes:
        """Download the body of a response."""

        def download() -> bytes:
            with closing(body):
                return b"".join(self._blocks(body))

        return self._wait_for(download)

    def close(self) -> None:
        """Close each connection once no request uses it. Later requests open new ones."""
        self._closed_at = time.monotonic()
        self._http.close()

    def _wait_for[T](self, work: Callable[[], T]) -> T:
        running = on_daemon_thread(work, "S3 request")
        while not wait([running], CANCELLED_TIMEOUT_S).done:
            if self._cancelled.is_set():
                raise InterruptedError
        return running.result()

    def _blocks(self, file: Any) -> Iterator[bytes]:
        is_first = True
        while block := file.read(BLOCK_BYTES):
            if self._cancelled.is_set() and not is_first:
                raise InterruptedError
            is_first = False
            yield block


def _socket_options() -> list[tuple[int, int, int]]:
    options: list[tuple[int, int, int]] = [(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)]
    if sys.platform in _TCP_NOTSENT_LOWAT:
        with suppress(OSError), socket.socket() as probe:  # some sandboxes lack it
            short_queue = (socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT[sys.platform], BLOCK_BYTES)
            probe.setsockopt(*short_queue)
            options.append(short_queue)
    return options
