"""Network faults without network namespaces: a TCP proxy for each ordered pair of nodes.

Node a reaches node b through a port that only node a uses (`tests.nemesis.altered_node` redirects
its connections). So each proxy knows both nodes of a connection and can stop each direction
separately. Stopped data waits, as does the close of a connection, and neither side gets an error,
as with lost packets. Clients connect to the nodes directly and reach them during any fault.

All proxies run in one thread. Other threads may call the methods.
"""

import asyncio
import json
import threading
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Self

HOST: Final = "127.0.0.1"
READ_BYTES: Final = 1 << 16
SLOW_S: Final = 0.03
"""The delay of each read to or from a slow node."""

START_S: Final = 30.0

Pair = tuple[int, int]
"""The numbers of sender and receiver, or of the connecting and the accepting node, from 1."""


class Proxies:
    """The proxies between all nodes, as a context manager.

    Args:
        ports: The ports of the nodes, in the order of their numbers.
        refuse: Abort and refuse connections instead of stopping their data.
    """

    def __init__(self, ports: list[int], *, refuse: bool = False) -> None:
        self._refuse = refuse
        self._ports = dict(enumerate(ports, 1))
        self._listeners: dict[Pair, int] = {}
        self._lost: Counter[Pair] = Counter()
        self._slow: Counter[int] = Counter()
        self._changed = asyncio.Condition()
        self._open: dict[asyncio.StreamWriter, Pair] = {}
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="proxies", daemon=True)
        self._ready, self._end = threading.Event(), asyncio.Event()

    def __enter__(self) -> Self:
        self._thread.start()
        if not self._ready.wait(START_S):
            raise OSError("the proxies do not start")
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._end.set)
        self._thread.join()

    def write_map(self, file: Path, number: int) -> None:
        """Write the file that maps the ports of other nodes to this node's proxies."""
        handle = {
            str(self._ports[to]): port for (by, to), port in self._listeners.items() if by == number
        }
        file.write_text(json.dumps(handle))

    # -- faults, as those of `tests.support.network_namespaces.Namespaces` ---------------------

    def cut(self, number: int) -> None:
        """Stop all data between this node and the others."""
        for pair in self._pairs_of(number):
            self.drop(*pair)

    def heal(self, number: int) -> None:
        """Undo `cut`."""
        for pair in self._pairs_of(number):
            self.stop_dropping(*pair)

    def drop(self, sender: int, receiver: int) -> None:
        """Stop the data from one node to another, but not in the other direction."""
        self._do(self._add(self._lost, (sender, receiver), 1))
        if self._refuse:
            self._do(self._abort(lambda pair: pair == (sender, receiver)))

    def stop_dropping(self, sender: int, receiver: int) -> None:
        """Undo `drop`."""
        self._do(self._add(self._lost, (sender, receiver), -1))

    def slow(self, number: int) -> None:
        """Delay all data from and to this node."""
        self._do(self._add(self._slow, number, 1))

    def remove_delay(self, number: int) -> None:
        """End the delay."""
        self._do(self._add(self._slow, number, -1))

    def snap(self, number: int) -> None:
        """Abort all connections of this node."""
        self._do(self._abort(lambda pair: number in pair))

    # -- in the thread -------------------------------------------------------------------------

    def _pairs_of(self, number: int) -> list[Pair]:
        others = [n for n in self._ports if n != number]
        return [pair for n in others for pair in ((n, number), (number, n))]

    async def _abort(self, which: Callable[[Pair], bool]) -> None:
        for writer, pair in list(self._open.items()):
            if which(pair):
                writer.transport.abort()

    async def _add(self, counts: Counter[Any], key: Any, by: int) -> None:
        counts[key] += by
        async with self._changed:
            self._changed.notify_all()

    def _do(self, work: Coroutine[object, object, None]) -> None:
        asyncio.run_coroutine_threadsafe(work, self._loop).result(START_S)

    def _run(self) -> None:
        try:
            self._loop.run_until_complete(self._serve())
        finally:
            self._loop.close()

    async def _serve(self) -> None:
        servers = []
        for by in self._ports:
            for to in self._ports:
                if by != to:
                    server = await asyncio.start_server(self._handler((by, to)), HOST, 0)
                    self._listeners[by, to] = server.sockets[0].getsockname()[1]
                    servers.append(server)
        self._ready.set()
        await self._end.wait()
        for server in servers:
            server.close()
        for writer in list(self._open):
            writer.transport.abort()
        rest = asyncio.all_tasks() - {asyncio.current_task()}
        for task in rest:
            task.cancel()
        await asyncio.gather(*rest, return_exceptions=True)

    def _handler(
        self, pair: Pair
    ) -> Callable[[asyncio.StreamReader, asyncio.StreamWriter], Coroutine[object, object, None]]:
        by, to = pair

        async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            if self._refuse and self._lost[pair] > 0:
                writer.transport.abort()
                return
            self._open[writer] = pair
            with suppress(OSError):
                await self._wait_open((by, to))
                await self._wait_open((to, by))
                there, back = await asyncio.open_connection(HOST, self._ports[to])
                self._open[back] = pair
                await asyncio.gather(
                    self._forward(reader, back, (by, to)), self._forward(there, writer, (to, by))
                )
            self._open.pop(writer, None)
            writer.transport.abort()

        return handle

    async def _wait_open(self, way: Pair) -> None:
        """Wait until data may pass in this direction."""
        if self._lost[way] > 0 and not self._refuse:
            async with self._changed:
                await self._changed.wait_for(lambda: self._lost[way] <= 0)

    async def _forward(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, way: Pair
    ) -> None:
        """Forward one direction of a connection, and close it at the end."""
        try:
            with suppress(OSError):
                while data := await reader.read(READ_BYTES):
                    if self._slow[way[0]] > 0 or self._slow[way[1]] > 0:
                        await asyncio.sleep(SLOW_S)
                    await self._wait_open(way)
                    writer.write(data)
                    await writer.drain()
            await self._wait_open(way)
        finally:
            self._open.pop(writer, None)
            writer.transport.abort()
