"""A link between a client and a node: long, narrow, or forgotten by a NAT on its way."""

import asyncio
import socket
import threading
from functools import partial
from typing import Self

from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import WAIT_S

FLIGHT_BYTES = 14_000
"""What TCP sends before the first acknowledgement; the next flight is twice as large."""


class LongLink:
    """Stands between the clients and all nodes of a cluster, which is known by its addresses.

    Args:
        cluster: The nodes.
        round_trip_s: The length of the link.
        bytes_per_s: Its width; None is unlimited.
        near: The numbers of the nodes that clients reach without the link.
    """

    def __init__(
        self,
        cluster: FakeCluster,
        round_trip_s: float = 0.0,
        bytes_per_s: float | None = None,
        near: tuple[int, ...] = (),
    ) -> None:
        self._near = near
        self._round_trip_s = round_trip_s
        self._bytes_per_s = bytes_per_s
        self._generation = 0
        self._cluster = cluster
        self._loop = asyncio.new_event_loop()
        self._loop.set_exception_handler(lambda *_: None)  # of connections at the end
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._servers: list[asyncio.Server] = []
        self._writers: list[asyncio.StreamWriter] = []
        self.connections = 0

    def __enter__(self) -> Self:
        self._thread.start()
        asyncio.run_coroutine_threadsafe(self._listen(), self._loop).result(WAIT_S)
        return self

    def __exit__(self, *exception: object) -> None:
        asyncio.run_coroutine_threadsafe(self._end(), self._loop).result(WAIT_S)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def forget(self) -> None:
        """Drop what the present connections carry from now on, without a word to either side."""
        self._generation += 1

    async def _end(self) -> None:
        for server in self._servers:
            server.close()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
        for writer in self._writers:
            writer.transport.abort()
        await asyncio.sleep(0)

    async def _listen(self) -> None:
        for number, address in enumerate(self._cluster.addresses):
            if number in self._near:
                continue
            listener = socket.create_server(("127.0.0.1", 0))
            # What does not fit into the link has to wait in the client's kernel.
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8_192)
            there = int(address.rpartition(":")[2])
            carry = partial(self._pass_on, there)
            self._servers.append(await asyncio.start_server(carry, sock=listener, limit=8_192))
            self._cluster.addresses[number] = f"127.0.0.1:{listener.getsockname()[1]}"

    async def _pass_on(
        self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.connections += 1
        generation = self._generation
        await asyncio.sleep(self._round_trip_s)
        there, to_there = await asyncio.open_connection("127.0.0.1", port)
        self._writers += writer, to_there

        async def carry(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
            flight = FLIGHT_BYTES
            while data := await source.read(flight):
                if self._bytes_per_s:
                    flight = FLIGHT_BYTES // 2
                    await asyncio.sleep(len(data) / self._bytes_per_s)
                await asyncio.sleep(self._round_trip_s / 2)
                if generation != self._generation:
                    continue
                target.write(data)
                await asyncio.sleep(self._round_trip_s / 2)
                flight *= 2
            if generation == self._generation:
                target.close()

        await asyncio.gather(carry(reader, to_there), carry(there, writer), return_exceptions=True)
