"""A transport that calls a node in the same process directly.

HTTP and the embedded store use the client library this way: the same flows, but a function call
instead of a socket. `NodeInProcess` names what they need of a node, because `kvstore.client` must
not import `kvstore.node`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

from kvstore.client.exchange import LinkLost, Reply, Send
from kvstore.client.transport.stream_links import StreamLinks
from kvstore.wire.protocol import PausedRead, Request, RouteQuery, SlotChanged, Watched

if TYPE_CHECKING:
    from kvstore.client.transport.stream_links import Receiver
    from kvstore.wire.node_protocol import Frame
    from kvstore.wire.protocol import Response, Routes, Watch

IN_PROCESS: Final = "in-process"
"""Placeholder address of the node in this process."""


class LocalWatches(Protocol):
    """The interface through which an in-process client subscribes to a node's changes."""

    def subscribe(self, listener: LocalLink, watch: Watch) -> None:
        """Subscribe `listener` to the key changes that `watch` requests.

        If `listener` is already subscribed, add the request's slots to its subscription.
        """

    def leave(self, listener: LocalLink) -> None:
        """Stop sending key change notifications to `listener`."""


class NodeInProcess(Protocol):
    """The parts of a running node that a client in its process needs."""

    async def submit(self, request: Request) -> Response:
        """Execute operations on any keys. Failures are returned as results, not raised."""

    async def read_paused(self, question: PausedRead) -> Response:
        """Read a consistent snapshot of several keys, pausing writes to them during the read.

        A failure is returned as a result in the response, not raised.
        """

    def routes(self, id: int, source: int, since: int) -> Routes:  # noqa: A002 - as in the frame
        """Return the routing table, or only its changes since the version ``since``.

        ``source`` identifies the node process that issued that version; ``id`` is the request id.
        """

    @property
    def watching(self) -> LocalWatches:
        """The node's registry of subscriptions to key changes (watches)."""


class LocalLink:
    """Stands in for a network connection between a watch and a node in the same process."""

    def __init__(self, node: NodeInProcess, receiver: Receiver) -> None:
        self._node = node
        self._receiver = receiver

    @property
    def unsent_bytes(self) -> int:
        """Size of the change notifications that the subscribing client has not read yet."""
        return self._receiver.unread_bytes

    def send(self, frame: Frame) -> None:
        """Pass a change notification (`Watched`) from the node to the subscribing client.

        Other kinds of frames are ignored.
        """
        if isinstance(frame, Watched):
            self._receiver.receive(frame, _size_bytes(frame))

    def refuse(self, reason: str, detail: str, *, kind: str = "") -> None:
        """Tell the watching client that the node has ended its watch (subscription to changes).

        The client receives a `LinkLost` with ``reason`` and ``detail``, as if a connection broke.
        """
        self._receiver.receive(LinkLost(reason, detail), size_bytes=0)

    def abort(self, reason: str) -> None:
        """Do nothing: there is no connection to break."""

    def send_frame(self, frame: Watch | RouteQuery) -> None:
        """Pass a client's subscription request or routing query to the node in this process."""
        if isinstance(frame, RouteQuery):
            self._receiver.receive(
                self._node.routes(frame.id, frame.source, frame.since), size_bytes=0
            )
        else:
            self._node.watching.subscribe(self, frame)

    def pause(self) -> None:
        """Do nothing: the node applies backpressure by checking `unsent_bytes`."""

    def resume(self) -> None:
        """Do nothing, because `pause` does nothing."""

    def close(self, why: str) -> None:
        """End this link's subscription to the node's key changes."""
        self._node.watching.leave(self)


def _size_bytes(frame: Watched) -> int:
    size = 0
    for item in frame.items:
        size += 64
        if isinstance(item, SlotChanged):
            size += sum(64 + len(key) + len(record or b"") for key, record in item.changes)
    return size


class InProcessTransport:
    """A `kvstore.client.exchange.AsyncTransport` that calls a node on the same event loop.

    It ignores the deadline passed to `exchange`, because the node itself enforces the timeout in
    each request.

    Args:
        node: The node that receives all requests.
    """

    def __init__(self, node: NodeInProcess) -> None:
        self._node = node

    async def exchange(self, sends: list[Send], deadline: float) -> list[Reply]:
        """Pass each request to the node in this process, and return the replies in order."""
        replies: list[Reply] = []
        for send in sends:
            frame = send.frame
            if isinstance(frame, Request):
                replies.append(await self._node.submit(frame))
            elif isinstance(frame, PausedRead):
                replies.append(await self._node.read_paused(frame))
            else:
                assert isinstance(frame, RouteQuery), "a report is asked for by a call"
                replies.append(self._node.routes(frame.id, frame.source, frame.since))
        return replies

    def links(self) -> StreamLinks:
        """Create the set of connections for one watch. All lead to the node in this process."""
        return StreamLinks(self.open)

    async def open(self, address: str, receiver: Receiver) -> LocalLink | LinkLost:
        """Connect a watch's ``receiver`` to the node in this process. ``address`` is ignored."""
        return LocalLink(self._node, receiver)

    async def close(self) -> None:
        """Do nothing: the node is closed where it was started."""
