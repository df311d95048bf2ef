"""The connections of a watch on an event loop: one link to each node, and one inbox for all links.

The caller says how to make a link: over TCP (`transport.streams`), or to the node in this process
(`transport.in_process`). Links put frames into the inbox. When it is full the links stop reading.
Unread frames then stay in the node, which closes a watch whose backlog grows too large.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, Protocol

from kvstore.client.exchange import Arrival, LinkLost, Listen, Received
from kvstore.common.async_events import AsyncSignal
from kvstore.common.tasks import start_vital
from kvstore.system.clock import monotonic
from kvstore.wire.protocol import RouteQuery, Watch

INBOX_BYTES: Final = 1_048_576
"""Number of unread bytes in a watch's inbox above which its connections stop reading."""


class Link(Protocol):
    """A watch's connection to one node, after the handshake."""

    def send_frame(self, frame: Watch | RouteQuery) -> None:
        """Send a frame to the node. A failure is reported to the local watch as a `LinkLost`."""

    def pause(self) -> None:
        """Stop reading frames until `resume`. An in-process connection ignores this call."""

    def resume(self) -> None:
        """Resume reading after `pause`."""

    def close(self, why: str) -> None:
        """Close the link; its receiver gets nothing more."""


class Receiver:
    """Passes the frames that arrive on one connection to the watch that owns the connection.

    Once the watch has stopped using the connection, further frames are discarded.
    """

    def __init__(self, links: StreamLinks, address: str) -> None:
        self._links = links
        self._address = address
        self.link: Link | None = None
        self.unread_bytes = 0

    @property
    def is_dropped(self) -> bool:
        """Whether the watch has stopped using this receiver's connection to a node."""
        return self._links.receivers.get(self._address) is not self

    def receive(self, frame: Received, size_bytes: int) -> None:
        """Queue a received frame, or a notice that the connection is lost, for the watch."""
        if not self.is_dropped:
            self.unread_bytes += size_bytes
            self._links.put(self._address, frame)


class StreamLinks:
    """The connections of one asyncio watch. Implements `kvstore.client.exchange.AsyncLinks`.

    Args:
        open_: Opens a connection to an address, whose frames go to the given `Receiver`.
        now: A monotonic clock in seconds. Deadlines are on this clock.
    """

    def __init__(
        self,
        open_: Callable[[str, Receiver], Awaitable[Link | LinkLost]],
        now: Callable[[], float] = monotonic,
    ) -> None:
        self._open = open_
        self._now = now
        self.receivers: dict[str, Receiver] = {}
        self._opening: dict[str, tuple[asyncio.Task[None], list[Watch | RouteQuery]]] = {}
        self._inbox: list[Arrival] = []
        self._filled = AsyncSignal()
        self._paused = False
        self._closed = False

    async def listen(self, step: Listen) -> list[Arrival]:
        """Close the connections in ``step.drops``, send ``step.sends``, and wait for frames.

        Return the frames and notices of lost connections that have arrived. The result is empty if
        ``step.deadline`` passes first, or after `close`. Sending happens before the first
        ``await``.
        """
        if self._closed:
            return []
        for address in step.drops:
            self._drop(address)
        for address, frame in step.sends:
            self._send(address, frame)
        if not self._inbox:
            self._filled.clear()
            await self._filled.wait(max(0.0, step.deadline - self._now()))
        arrivals = self._inbox
        self._inbox = []
        for address, arrival in arrivals:
            if isinstance(arrival, LinkLost):
                self._drop(address)
        for receiver in self.receivers.values():
            receiver.unread_bytes = 0
            if self._paused and receiver.link is not None:
                receiver.link.resume()
        self._paused = False
        return arrivals

    def close(self) -> None:
        """Close all connections of the watch, and interrupt a pending `listen`."""
        self._closed = True
        for address in list(self.receivers):
            self._drop(address)
        self._filled.set()

    def put(self, address: str, frame: Received) -> None:
        """Queue a frame from ``address``, or a notice of a lost connection, for `listen`.

        If more than `INBOX_BYTES` are unread, stop reading from all connections of the watch.
        """
        self._inbox.append((address, frame))
        self._filled.set()
        if not self._paused and sum(e.unread_bytes for e in self.receivers.values()) > INBOX_BYTES:
            self._paused = True
            for receiver in self.receivers.values():
                if receiver.link is not None:
                    receiver.link.pause()

    def _drop(self, address: str) -> None:
        receiver = self.receivers.pop(address, None)
        opening = self._opening.pop(address, None)
        if opening is not None:
            task, _ = opening
            task.cancel()
        if receiver is not None and receiver.link is not None:
            receiver.link.close("the watch ended")
            receiver.link = None  # break the reference cycle: the collector rarely runs

    def _send(self, address: str, frame: Watch | RouteQuery) -> None:
        receiver = self.receivers.get(address)
        if receiver is not None and receiver.link is not None:
            receiver.link.send_frame(frame)
        elif address in self._opening:
            _, unsent_frames = self._opening[address]
            unsent_frames.append(frame)
        else:
            receiver = Receiver(self, address)
            self.receivers[address] = receiver
            lost = LinkLost("", f"{address}: connecting has failed unexpectedly")
            report_lost = partial(receiver.receive, lost, size_bytes=0)
            task = start_vital(
                self._open_link(address, receiver), "connecting a watch", report_lost
            )
            self._opening[address] = (task, [frame])

    async def _open_link(self, address: str, receiver: Receiver) -> None:
        opened = await self._open(address, receiver)
        if receiver.is_dropped:
            if not isinstance(opened, LinkLost):
                opened.close("the watch ended")
            return
        _, frames = self._opening.pop(address)
        if isinstance(opened, LinkLost):
            receiver.receive(opened, size_bytes=0)
            return
        receiver.link = opened
        if self._paused:
            opened.pause()
        for frame in frames:
            opened.send_frame(frame)
