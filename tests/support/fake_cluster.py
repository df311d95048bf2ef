"""An imitated cluster: real sockets and frames, one dict behind all nodes, and faults on request.

The nodes run on an event loop in a thread. Each slot's primary is node ``slot % nodes``, and any
node answers for any key. Every request is recorded, and `faults` decide for each request what
happens to it. Operation ids are remembered as in the key log, so a retry gets the result of its
first attempt.
"""

import asyncio
import struct
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, Self

from kvstore.cluster.ballot import Ballot
from kvstore.cluster.limits import SLOT_COUNT_DEFAULT
from kvstore.cluster.operations import (
    Result,
)
from kvstore.cluster.records import (
    pack_version,
)
from kvstore.wire.frames import encode_frame
from kvstore.wire.node_protocol import Frame, node_decoder
from kvstore.wire.protocol import (
    PROTOCOL_VERSION,
    Hello,
    Refused,
    Request,
    Response,
    RouteNode,
    RouteQuery,
    Routes,
    Welcome,
)
from kvstore.wire.releases import THIS_RELEASE
from tests.support.dict_store import DictStore
from tests.support.waiting import WAIT_S

ROUTE_SLOTS = SLOT_COUNT_DEFAULT


class ReceivedRequest(NamedTuple):
    """A request as it arrived, and the number of the node that received it."""

    node: int
    request: Request


Fault = Callable[[ReceivedRequest], str | list[Result] | None]
"""None: serve it. "drop": close without serving. "serve-drop": serve, close without answering.
"silent": serve nothing, answer nothing, and be suspected until the next request. "slow": the same
without the suspicion. A list: answer these results."""


class FakeCluster(DictStore):
    """Start with ``with FakeCluster(3) as cluster``; `url` is for `kvstore.connect`."""

    def __init__(self, nodes: int = 1) -> None:
        super().__init__(ROUTE_SLOTS, Ballot(1, 100), lambda: 1_700_000_000_000)
        self.node_count = nodes
        self.requests: list[ReceivedRequest] = []
        self.faults: deque[Fault] = deque()
        self.rule: Fault | None = None
        self.refuse: Refused | None = None
        self.cluster_id = "fake-1"
        self.connections = 0
        self.route_queries = 0
        self.suspected: set[int] = set()
        self._doors: list[asyncio.Server] = []
        self._open: list[set[_Service]] = [set() for _ in range(nodes)]
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self.addresses: list[str] = []

    @property
    def url(self) -> str:
        return "kv://" + ",".join(self.addresses)

    def __enter__(self) -> Self:
        self._thread.start()
        asyncio.run_coroutine_threadsafe(self._listen(), self._loop).result(WAIT_S)
        return self

    def __exit__(self, *exception: object) -> None:
        for node in range(self.node_count):
            self.stop(node)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _listen(self) -> None:
        for node in range(self.node_count):
            server = await self._loop.create_server(partial(_Service, self, node), "127.0.0.1", 0)
            self._doors.append(server)
            self.addresses.append(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")

    def stop(self, node: int) -> None:
        """Kill a node: its port refuses connections, and the open ones break."""

        async def stop() -> None:
            # asyncio sets an accepted connection up in three iterations, and leaks it if the server
            # closes meanwhile. So stop accepting first.
            for listener in self._doors[node].sockets:
                self._loop.remove_reader(listener.fileno())
            for _ in range(3):
                await asyncio.sleep(0)
            self._doors[node].close()
            self.break_connections(node)
            await asyncio.sleep(0)

        asyncio.run_coroutine_threadsafe(stop(), self._loop).result(WAIT_S)

    def break_connections(self, node: int) -> None:
        for connection in list(self._open[node]):
            connection.transport.abort()

    def close_connections(self, node: int) -> None:
        """Close a node's connections as a restart does; call it from outside the loop."""

        async def close() -> None:
            self.break_connections(node)
            await asyncio.sleep(0.01)

        asyncio.run_coroutine_threadsafe(close(), self._loop).result(WAIT_S)

    def routes(self, frame_id: int = 0) -> Routes:
        nodes = [
            RouteNode(
                100 + n, f"n{n}", address, "", "", "suspect" if n in self.suspected else "alive"
            )
            for n, address in enumerate(self.addresses)
        ]
        primaries = [slot % self.node_count for slot in range(ROUTE_SLOTS)]
        position = pack_version(Ballot(1, 100), 0)
        return Routes(
            frame_id,
            self.cluster_id,
            "fake",
            1,
            ROUTE_SLOTS,
            nodes,
            struct.pack(f">{ROUTE_SLOTS}H", *primaries),
            position * ROUTE_SLOTS,
            readable=(b"",),
        )

    def routes_at(self, node: int, frame_id: int) -> Routes:
        """The routes that one node gives to clients. A test replaces this to let nodes differ."""
        return self.routes(frame_id)

    def answer(self, node: int, request: Request) -> Response | str:
        noted = ReceivedRequest(node, request)
        self.requests.append(noted)
        rule = self.faults.popleft() if self.faults else self.rule
        verdict = rule(noted) if rule is not None else None
        (self.suspected.add if verdict == "silent" else self.suspected.discard)(node)
        if verdict in ("drop", "silent", "slow"):
            return str(verdict)
        if isinstance(verdict, list):
            return Response(request.id, verdict, {})
        results = [
            self.once(op, (request.client, request.number + i)) for i, op in enumerate(request.ops)
        ]
        return "drop" if verdict == "serve-drop" else Response(request.id, results, {})


class _Service(asyncio.Protocol):
    def __init__(self, cluster: FakeCluster, node: int) -> None:
        self.cluster = cluster
        self.node = node
        self.decoder = node_decoder(expect_magic=True)
        self.transport: asyncio.Transport = None  # type: ignore[assignment]

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self.cluster.connections += 1
        self.cluster._open[self.node].add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self.cluster._open[self.node].discard(self)

    def data_received(self, data: bytes) -> None:
        for frame in self.decoder.feed(data):
            self.on_frame(frame)

    def on_frame(self, frame: Frame) -> None:
        cluster = self.cluster
        match frame:
            case Hello():
                welcome = Welcome(
                    PROTOCOL_VERSION,
                    cluster.cluster_id,
                    "fake",
                    100 + self.node,
                    "",
                    release=THIS_RELEASE,
                )
                self.transport.write(encode_frame(cluster.refuse or welcome))
            case RouteQuery():
                cluster.route_queries += 1
                self.transport.write(encode_frame(cluster.routes_at(self.node, frame.id)))
            case Request():
                answer = cluster.answer(self.node, frame)
                if isinstance(answer, Response):
                    self.transport.write(encode_frame(answer))
                elif answer == "drop":
                    self.transport.abort()
            case _:
                raise AssertionError(f"a client never sends {frame}")
