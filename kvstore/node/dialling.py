"""Connections that a node makes to other nodes: with TLS if it has a certificate.

The other side must prove that it is a node of this cluster. While the cluster changes over to TLS,
a node that does not speak TLS yet gets a plain connection.

Some network paths drop large packets silently, usually because of a wrong MTU in a VPN or a
container network. A connection then opens, but stalls at its first large message, which blocks all
small messages behind it. The links detect that (`ports.peers`). From then on, connections to that
address ask for a small TCP segment size, which applies in both directions.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Final, cast

from kvstore.client.transport.dialling import dial_async
from kvstore.common.setting_values import split_address
from kvstore.errors import system_reason
from kvstore.security.identity import NODE_NAME, common_name
from kvstore.security.tls import Credentials

SMALL_SEGMENT_BYTES: Final = 1_024
"""TCP segment size for paths that drop large packets.

With all headers a packet stays below 1,280 bytes, which IPv6 and the usual tunnels always carry.
"""


class Dialler:
    """Opens the connections from this node to other nodes.

    Args:
        credentials: The node's certificate; None for plain connections.
        allows_plain: Whether to connect without TLS if the other side does not speak it.
    """

    def __init__(
        self, credentials: Credentials | None = None, *, allows_plain: bool = True
    ) -> None:
        self._credentials = credentials
        self._allows_plain = allows_plain
        self.small_segments: dict[str, str] = {}
        """Addresses that need small TCP segments, each mapped to the IP address to connect to."""

    async def connect[P: asyncio.BaseProtocol](self, make: Callable[[], P], address: str) -> P:
        """Connect to ``host:port``, and return the asyncio protocol that ``make`` creates.

        Raises:
            OSError: the connection fails, or the other side's certificate is not that of a node of
                this cluster.
        """
        if self._credentials is not None:
            refused = self._credentials.refused
            try:
                transport, protocol = await self._dial(address, make, self._credentials.peer)
            except (ssl.SSLError, ConnectionResetError) as error:
                if not self._allows_plain:
                    if isinstance(error, ssl.SSLError):
                        refused.note(address, system_reason(error))
                    raise
            else:
                name = common_name(transport.get_extra_info("peercert"))
                if name == NODE_NAME:
                    refused.forget(address)
                    return protocol
                cast("asyncio.Transport", transport).abort()
                why = (
                    f"its certificate has the common name {name!r}, not {NODE_NAME!r} as required"
                    " for a node"
                )
                refused.note(address, why)
                raise ConnectionError(f"{address}: {why}")
        _, protocol = await self._dial(address, make)
        return protocol

    async def _dial[P: asyncio.BaseProtocol](
        self, address: str, make: Callable[[], P], context: ssl.SSLContext | None = None
    ) -> tuple[asyncio.BaseTransport, P]:
        if address not in self.small_segments:
            return await dial_async(address, make, context)
        loop = asyncio.get_running_loop()
        host, port = split_address(address)
        ip = self.small_segments[address]
        sock = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET)
        try:
            sock.setblocking(False)
            with suppress(OSError, AttributeError):  # not every system allows it
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SMALL_SEGMENT_BYTES)
            await loop.sock_connect(sock, (ip, port))
        except BaseException:
            sock.close()
            raise
        name = None if context is None else host
        return await loop.create_connection(make, sock=sock, ssl=context, server_hostname=name)

    async def open_stream(self, address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a stream to ``host:port`` for a request and its response.

        It raises the same errors as `connect`.
        """
        reader = asyncio.StreamReader()
        protocol = await self.connect(lambda: _Stream(reader), address)
        loop = asyncio.get_running_loop()
        return reader, asyncio.StreamWriter(protocol.transport, protocol, reader, loop)


class _Stream(asyncio.StreamReaderProtocol):
    """A stream protocol that exposes its transport, which `asyncio.StreamWriter` needs."""

    transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport  # type: ignore[assignment] # uvloop's is no subclass of it
        super().connection_made(transport)
