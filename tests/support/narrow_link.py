"""A slow link to a port, on the test's event loop, so that it works in virtual time."""

import asyncio
import socket
from contextlib import ExitStack, asynccontextmanager, suppress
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

    async def download(source, target):
        carried = 0
        while carried < link.breaks_after_bytes and (data := await source.read(PIECE_BYTES)):
            await asyncio.sleep(len(data) / link.bytes_per_s)
            target.write(data)
            carried += len(data)
            link.carried_bytes += len(data)
            await target.drain()

    async def forward(near, to_near):
        with suppress(OSError, asyncio.CancelledError), ExitStack() as stack:
            stack.callback(to_near.close)
            if not server.is_serving():  # it was accepted just before the link closed
                return
            connections.add(asyncio.current_task())
            with ExitStack() as unless_connected:
                sock = unless_connected.enter_context(socket.socket())
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * PIECE_BYTES)
                sock.connect((HOST, port))
                unless_connected.pop_all()
            far, to_far = await asyncio.open_connection(sock=sock, limit=PIECE_BYTES)
            stack.callback(to_far.close)
            stack.callback(asyncio.create_task(upload(near, to_far)).cancel)
            await download(far, to_near)

    server = await asyncio.start_server(forward, HOST, 0)
    link.port = server.sockets[0].getsockname()[1]
    try:
        yield link
    finally:
        # asyncio leaks a connection if its server closes right after accepting it.
        asyncio.get_running_loop().remove_reader(server.sockets[0].fileno())
        await asyncio.sleep(0)
        server.close()
        for connection in connections:
            connection.cancel()
        await asyncio.gather(*connections)
