"""The sockets that nodes, replicas and gateways listen on.

uvloop accepts one connection per file descriptor in each iteration of the event loop (libuv 1.45
and later). A busy server has few iterations a second, so clients that connect together would time
out in the listen backlog. A socket without TLS is therefore served through several descriptors.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from kvstore.system.event_loops import runs_on_uvloop
from kvstore.system.sockets import reuse_address

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Iterator

BACKLOG: Final = 1_024
"""Size of the listen backlog: connections that wait in the kernel to be accepted."""

ACCEPTS_PER_ITERATION: Final = 8
"""Connections that a socket accepts in one iteration of uvloop.

A higher number would cost file descriptors, and a failed ``accept`` on each for a lone connection.
"""


def open_sockets(host: str, port: int, *aliases: str) -> list[socket.socket]:
    """Return a socket bound to `port` for each address of `host` and `aliases`, not listening yet.

    With the host ``::``, the IPv6 socket also accepts IPv4 connections.

    Raises:
        OSError: the host cannot be resolved, or one of its addresses cannot be bound.
    """
    found = [
        info
        for each in (host, *aliases)
        for info in socket.getaddrinfo(each, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    ]
    opened: list[socket.socket] = []
    try:
        for family, kind, protocol, _, address in dict.fromkeys(found):
            sock = socket.socket(family, kind, protocol)
            opened.append(sock)
            reuse_address(sock)
            if family == socket.AF_INET6:
                includes_ipv4 = host == "::"
                with suppress(OSError):
                    sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not includes_ipv4)
            sock.setblocking(False)
            sock.bind(address)
    except OSError:
        for sock in opened:
            sock.close()
        raise
    return opened


def extra_descriptors(sock: socket.socket, *, has_tls: bool) -> Iterator[socket.socket]:
    """Yield the duplicates of a listening socket that the running loop should serve beside it.

    asyncio's own loops need none. A TLS port gets none, because more handshakes at a time would
    delay its connected clients.
    """
    if runs_on_uvloop() and not has_tls:
        for _ in range(ACCEPTS_PER_ITERATION - 1):
            yield sock.dup()


class Listener:
    """A TCP port whose connections the event loop accepts.

    Args:
        make: A factory that creates the asyncio protocol for a new connection.
        context: The TLS context for all connections, or None for plain TCP.
        backlog: The size of the listen backlog. asyncio's own loop accepts as many at once.
    """

    def __init__(
        self,
        make: Callable[[], asyncio.Protocol],
        context: ssl.SSLContext | None = None,
        *,
        backlog: int = BACKLOG,
    ) -> None:
        loop = asyncio.get_running_loop()
        self._create_server = partial(
            loop.create_server, make, ssl=context, backlog=backlog, start_serving=False
        )
        self._backlog = backlog
        self._has_tls = context is not None
        self._servers: list[asyncio.Server] = []

    @property
    def sockets(self) -> list[socket.socket]:
        """The bound sockets, followed by their duplicates."""
        return [sock for server in self._servers for sock in server.sockets]

    async def bind(self, hosts: str | list[str] | None, port: int) -> None:
        """Bind to ``hosts``, or to all interfaces if None. Connections are refused until `serve`.

        Raises:
            OSError: a host cannot be resolved, or one of its addresses cannot be bound.
        """
        self._servers.append(await self._create_server(hosts, port))

    async def serve(self) -> None:
        """Start accepting connections.

        Raises:
            OSError: another program has begun to listen on the port since `bind`, or this process
                has too many open files.
        """
        for bound in self.sockets:
            with bound.dup() as sock:  # the event loop's own object has no `listen`
                sock.listen(self._backlog)  # uvloop would only log that the port is taken
                for extra in extra_descriptors(sock, has_tls=self._has_tls):
                    self._servers.append(await self._create_server(sock=extra))
        for server in self._servers:
            await server.start_serving()

    def close(self) -> None:
        """Stop listening. Accepted connections stay open."""
        for server in self._servers:
            server.close()
