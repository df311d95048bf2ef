"""The HTTP port: it listens, and ends all connections when the node stops."""

from __future__ import annotations

import asyncio
import errno
from typing import TYPE_CHECKING, Final

from kvstore.common.listening import Listener, open_sockets
from kvstore.errors import SetupError, system_reason
from kvstore.http.connection import HttpConnection
from kvstore.security.listener import TlsListener

if TYPE_CHECKING:
    from kvstore.http.app import App

CHECK_INTERVAL_S: Final = 0.25
"""Interval in seconds between checks of all connections for timeouts and disconnects."""

SHUTDOWN_S: Final = 5.0
"""Grace period in seconds for responses in progress when the node stops."""

_NO_TLS: Final = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n"
    b"This cluster speaks TLS only: write https:// in place of http://.\n"
)


async def start_http(app: App, host: str, port: int, *aliases: str) -> HttpRunner:
    """Start the HTTP server. Stop it with `HttpRunner.cleanup`.

    Args:
        app: Answers the requests.
        host: The address to bind.
        port: The port; 0 for any free one, which `HttpRunner.port` tells.
        aliases: Further addresses to bind.

    Raises:
        SetupError: the port is taken or cannot be bound.
    """
    runner = HttpRunner(app)
    try:
        await runner.listen(host, port, *aliases)
    except OSError as error:
        await runner.cleanup()
        if error.errno == errno.EADDRINUSE:
            raise SetupError(
                f"the HTTP port {port} on {host} is taken by another program: stop that program,"
                " or choose another port with --http-port"
            ) from None
        raise SetupError(
            f"cannot listen for HTTP on {host}:{port} ({system_reason(error)}): change --http-port"
        ) from None
    return runner


class HttpRunner:
    """The HTTP server's listener and its open connections.

    Args:
        app: Answers the requests.
    """

    def __init__(self, app: App) -> None:
        self._app = app
        self._connections: set[HttpConnection] = set()
        self._listener: Listener | TlsListener | None = None
        self._loop = asyncio.get_running_loop()
        self._next_check = self._loop.call_later(CHECK_INTERVAL_S, self._check_timeouts)
        self.port = 0
        """The port of the first socket."""

    async def listen(self, host: str, port: int, *aliases: str) -> None:
        """Start to accept connections: with TLS if the node has a certificate.

        Raises:
            OSError: the port cannot be bound.
        """
        security = self._app.security
        if security.credentials is None:
            everywhere = host == "::"  # asyncio would listen on IPv6 only
            self._listener = Listener(self._new_connection)
            await self._listener.bind(None if everywhere else [host, *aliases], port)
            await self._listener.serve()
            self.port = int(self._listener.sockets[0].getsockname()[1])
            return
        sockets = open_sockets(host, port, *aliases)
        self.port = int(sockets[0].getsockname()[1])
        self._listener = TlsListener(
            sockets,
            self._new_connection,
            security.credentials.http,
            allows_plain=security.allows_plain,
            refusal=_NO_TLS,
        )
        self._listener.serve()

    async def cleanup(self) -> None:
        """Stop listening, end the watches, and close each connection after its current response."""
        if isinstance(self._listener, TlsListener):
            await self._listener.close()
        elif self._listener is not None:
            self._listener.close()
        await self._app.close()
        await asyncio.gather(*[one.shutdown(SHUTDOWN_S) for one in self._connections])
        self._next_check.cancel()

    def _new_connection(self) -> HttpConnection:
        return HttpConnection(self._app, self._connections)

    def _check_timeouts(self) -> None:
        now = self._loop.time()
        for connection in [*self._connections]:
            connection.check_timeouts(now)
        self._next_check = self._loop.call_later(CHECK_INTERVAL_S, self._check_timeouts)
