"""A slow link to a port, on the test's event loop, so that it works in virtual time."""

import asyncio
import socket
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from math import inf

from tests.support.node_harness import HOST

PIECE_BYTES = 16_384


@dataclass
class NarrowLink:
    """The limits apply to what the client receives. A test may change them at any time."""

    port: int = 0
    bytes_per_s: float = inf
    breaks_after_bytes: float = inf
    """Each connection is closed once it has carried this much."""
    carried_bytes: int = 0


@asynccontextmanager
async def narrow_link(port):
    """Forward a new port to this one."""
    link = NarrowLink()
    connections = set()

    async def upload(source, target):
        with suppress(OSError):
            while data := await source.read(PIECE_BYTES):
                target.write(data)
        target.close()

    async def forward(near, to_near):
        connections.add(asyncio.current_task())
        sock = socket.socket()
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * PIECE_BYTES)
        sock.connect((HOST, port))
        far, to_far = await asyncio.open_connection(sock=sock, limit=PIECE_BYTES)
        uploading = asyncio.create_task(upload(near, to_far))
        carried = 0
        with suppress(OSError, asyncio.CancelledError):
            while carried < link.breaks_after_bytes and (data := await far.read(PIECE_BYTES)):
                await asyncio.sleep(len(data) / link.bytes_per_s)
                to_near.write(data)
                carried += len(data)
                link.carried_bytes += len(data)
                await to_near.drain()
        uploading.cancel()
        to_near.close()
        to_far.close()

    server = await asyncio.start_server(forward, HOST, 0)
    link.port = server.sockets[0].getsockname()[1]
    try:
        yield link
    finally:
        server.close()
        for connection in connections:
            connection.cancel()
        await asyncio.gather(*connections)
