"""The transport between a blocking client and the node of an embedded store.

The client passes the store's thread the same frames that it would send over a socket. So all rules,
the log on disk and all answers are the same as in a cluster. Gets and pages of committed records do
not need that thread (`Reads.read_alone`, `scan.page_alone`).
"""

import os
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from kvstore.client import InProcessTransport
from kvstore.client.exchange import Arrival, Broken, Listen, NotSent, Reply, Send, TimedOut
from kvstore.client.transport.epochs import ConnectionEpoch
from kvstore.client.transport.stream_links import StreamLinks
from kvstore.cluster.operations import Get, Operation, Result, Scan, Write, results_of
from kvstore.embedded.bad_blocks import open_or_rebuild
from kvstore.embedded.forked import PICKLED
from kvstore.embedded.lifecycle import EmbeddedNode
from kvstore.embedded.read_pauses import pauses
from kvstore.embedded.thread import CallTimedOut, Stopped
from kvstore.node.routing.write_throttle import describe_backlog
from kvstore.node.tasks import report_fault
from kvstore.system.clock import monotonic
from kvstore.wire.protocol import Request

CLOSED: Final = "the store was closed"

_has_gil: Final[Callable[[], bool]] = getattr(sys, "_is_gil_enabled", lambda: True)
"""Returns whether the GIL is enabled. Reads on the caller's thread rely on the order of memory
accesses that the GIL guarantees."""


class EmbeddedTransport:
    """Opens an embedded store, and connects a client to it. See `EmbeddedNode` for arguments."""

    def __init__(
        self,
        path: Path | None,
        durability: str,
        disk_reserve_bytes: int | None = None,
        slot_count: int | None = None,
        *,
        ordered_index: bool = True,
    ) -> None:
        settings = (durability, disk_reserve_bytes, slot_count)
        start = partial(EmbeddedNode, path, *settings, ordered_index=ordered_index)
        self.store = open_or_rebuild(path, start)
        self.thread = self.store.thread
        self.epoch = ConnectionEpoch()
        """The only connection epoch, because all replies come from one run of one store."""
        self._node = self.store.node
        self._reads_pages = path is not None
        """Whether callers read pages themselves. They cannot iterate over the memory engine."""
        self._in_process = InProcessTransport(self._node)

    def __reduce__(self) -> tuple[Any, ...]:
        """Raise `TypeError` on pickling, because only this process can use the embedded store."""
        raise TypeError(PICKLED)

    def read_committed(self, ops: list[Operation]) -> list[Result] | None:
        """Read keys directly on the caller's thread, without a switch to the store's thread.

        Returns None if the operations are neither simple gets nor one slot's page, or must run on
        the store's thread for another reason.
        """
        if (
            self.store.is_closed
            or self.store.process != os.getpid()
            or sys.is_finalizing()
            or not _has_gil()
        ):
            return None
        results: list[Result] | None = None
        if (records := self._node.gets.read_alone(ops)) is not None:
            results = results_of(records)
        elif len(ops) == 1 and type(ops[0]) is Scan and self._reads_pages:
            page = self._node.gets.page_alone(ops[0])
            results = None if page is None else [page]
        if results is None or self.store.failure:
            return None
        if records is None:
            pauses.after_page()
        elif pauses.writers or pauses.last_write:
            pauses.after_get()
        return results

    def ask(self, address: str, request: Request, deadline: float) -> Reply:
        """Send one request to the store's thread and return its reply (the client's fast path)."""
        return self.exchange([Send(address, request)], deadline)[0]

    def exchange(self, sends: list[Send], deadline: float) -> list[Reply]:
        """Send requests to the embedded node, and wait for the replies until the deadline."""
        if self.store.failure:
            return [NotSent(self.store.failure, has_stopped=True) for _ in sends]
        if not self.store.is_open():
            return [NotSent(CLOSED) for _ in sends]
        replies: list[Reply]
        try:
            replies = self._wait_for_replies(sends, deadline)
        except CallTimedOut:
            detail = "the store did not answer in time"
            if self._node.disk_backlog.throttles_writes:
                detail += f": {describe_backlog('it')}"
            replies = [TimedOut(detail) for _ in sends]
        except Stopped:
            replies = [Broken(CLOSED) for _ in sends]
        return [Broken(self.store.failure) for _ in sends] if self.store.failure else replies

    def _wait_for_replies(self, sends: list[Send], deadline: float) -> list[Reply]:
        """Run `deliver` on the store's thread. Meanwhile, readers may pause (`read_pauses`)."""
        deliver = partial(self.deliver, sends, deadline)
        caller = threading.get_ident()
        pauses.note_use(caller)
        try:
            # A read may have to wait for the last writes of a transaction, which release its locks.
            if _has_write(sends) or self._node.table.reads.ctx.locks:
                pauses.writers.add(caller)
            replies = self.thread.call(deliver, _wait_s(deadline), needs_task=False)
            pauses.end_write(caller)
        except BaseException:  # unlike `finally`, this covers an interrupt of the line above
            pauses.end_write(caller)
            raise
        return replies

    async def deliver(self, sends: list[Send], deadline: float) -> list[Reply]:
        """Execute requests on the store's event loop. Return no replies if the store has failed."""
        if self.store.failure:  # it failed after the call began
            return []
        try:
            return await self._in_process.exchange(sends, deadline)
        except Exception as error:  # the event loop would report it only to the caller
            if not self.store.failure:  # and the node has not reported it
                report_fault(error)
            if not self.store.failure:  # the core is intact
                raise
            return []

    def links(self) -> EmbeddedLinks:
        """Create the streaming connections that a watch uses to receive events from the node."""
        links = EmbeddedLinks(self._in_process.links(), self.store)
        self.store.links.add(links)
        return links

    def close(self) -> None:
        """Stop the node and unlock the directory."""
        self.store.close()


class EmbeddedLinks:
    """A watch's connections to an embedded node, whose event loop runs on another thread.

    Implements `kvstore.client.exchange.Links`.
    """

    def __init__(self, links: StreamLinks, store: EmbeddedNode) -> None:
        self._links = links
        self._store = store
        self._arrivals: deque[Arrival] = deque()
        """Frames for the watch. They stay here if its wait is cancelled just as they arrive."""

    def listen(self, step: Listen) -> list[Arrival]:
        """Send a watch's outgoing frames, and wait for incoming frames until the step's deadline.

        Raises:
            Unavailable: the store has failed, and nothing will ever come.
        """
        self._store.check()
        if not self._store.is_open():
            return []
        with suppress(CallTimedOut, Stopped):
            self._store.thread.call(partial(self.listen_on_loop, step), _wait_s(step.deadline))
        return self.take_arrivals()

    async def listen_on_loop(self, step: Listen) -> None:
        """Send a watch's outgoing frames to the node, and receive frames for `take_arrivals`.

        `step` holds the frames to send and the deadline for receiving. This coroutine must run on
        the store's event loop.
        """
        if self._arrivals:
            step = step._replace(deadline=0.0)
        self._arrivals.extend(await self._links.listen(step))

    def take_arrivals(self) -> list[Arrival]:
        """Return the frames that have arrived since the last call. Any thread may call this."""
        return [self._arrivals.popleft() for _ in range(len(self._arrivals))]

    def close(self) -> None:
        """Close the watch's connections, without waiting for the store's thread."""
        self._store.thread.call_soon(self._links.close)


def _has_write(sends: list[Send]) -> bool:
    """Return whether any request has a write, or the get that begins a read-modify-write."""
    for send in sends:
        if isinstance(send.frame, Request):
            for op in send.frame.ops:
                if isinstance(op, Write) or (isinstance(op, Get) and op.turn_ms):
                    return True
    return False


def _wait_s(deadline: float) -> float:
    """Return how many seconds to wait for the embedded node's reply.

    The node itself enforces `deadline`, so this is the time left plus one second for the reply.
    """
    return max(0.0, deadline - monotonic()) + 1.0
