"""The watch of the asyncio client. It does on an event loop what `watch.Watch` does."""

from asyncio import Semaphore, Task, get_running_loop, sleep, wait
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext
from typing import Any, Self
from weakref import finalize

from kvstore.client.exchange import AsyncLinks, AsyncTransport, Exchange, Listen
from kvstore.client.typed import Converter
from kvstore.client.watch.queue import Item
from kvstore.client.watch.resets import FETCH_WAIT_S, AwaitFetch, Fetched
from kvstore.client.watch.session import WatchFlow, WatchSession
from kvstore.client.watch.watch import FOREVER_S, WatchEvent, checked_seconds, event_of
from kvstore.common.tasks import shielded, start_awaited
from kvstore.errors import KVError

BEGINNING_MAX = 8
"""Maximum number of watches over all slots that an asyncio client starts concurrently. Each takes
about 10 ms of the event loop's time, so hundreds at once would all time out."""

_PERMIT_S = 0.25
"""Maximum time, in seconds, that a starting watch counts against `BEGINNING_MAX`. A watch that
takes longer is waiting for a node, so the next watch may start."""


class AsyncWatch[V = Any]:
    """An async iterator over the changes of the keys with a prefix. Made by ``AsyncClient.watch``.

    The watch starts in the background as soon as it is created, or on first use if no event loop is
    running. When the creating task next calls the client, that call waits until the watch has
    started. So the watch sees the writes of that call.

    Cancelling the wait for an event loses no events. Only one task at a time can read from a watch.
    """

    def __init__(
        self,
        session: WatchSession,
        transport: AsyncTransport,
        deadline: Callable[[float | None], float],
        timeout: float | None,
        permits: Semaphore | None = None,
        convert: Converter | None = None,
    ) -> None:
        self._convert = convert
        self._session = session
        self._transport = transport
        self._deadline = deadline
        self._timeout = timeout
        self._permits = permits
        """If given, the watch first acquires this semaphore, and its timeout counts from then."""
        self._beginning: Task[None] | None = None
        self._closed = False
        self._links: AsyncLinks | None = None
        self._fetch: Task[Fetched | None] | None = None

    async def __aenter__(self) -> Self:
        await self.begin()
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> WatchEvent[V]:
        await self.begin()
        while not self._closed:
            event = await self.poll(FOREVER_S)
            if event is not None:
                return event
        raise StopAsyncIteration

    async def poll(self, timeout: float) -> WatchEvent[V] | None:
        """Return the next event, or None after `timeout` seconds; see `Watch.poll`."""
        seconds = checked_seconds(timeout)
        await self.begin()
        if self._closed:
            return None
        flow = self._session.next_item(self._session.core.now() + seconds)
        item: Item | None = await self._drive(flow)
        return None if item is None else event_of(item, self._session, self._convert)

    async def begin(self) -> None:
        """Start the watch if it has not started, and wait until it is subscribed to its slots.

        Raises:
            Unavailable: some slots could not be subscribed to within the timeout.
            BadRequest: the ``resume`` token does not belong to this watch.
        """
        if self._beginning is not None or not self._closed:
            await shielded(self.begin_soon())

    def begin_soon(self) -> Task[None]:
        """Return the task that starts the watch, creating it on the first call."""
        if self._beginning is None:
            get_running_loop()  # without a loop, fail before a coroutine exists
            self._beginning = start_awaited(self._begin())
            self._beginning.add_done_callback(_retrieve_exception)
        return self._beginning

    async def _begin(self) -> None:
        permit = nullcontext() if self._permits is None else _permit(self._permits)
        try:
            async with permit:
                deadline = self._deadline(self._timeout)
                if self._session.needs_probe:
                    await self._drive(self._session.probe(deadline))
                    self._close_links()
                await self._drive(self._session.begin(deadline))
        except KVError:
            self.close()
            raise

    @property
    def closed(self) -> bool:
        """Whether the watch was closed."""
        return self._closed

    @property
    def token(self) -> str:
        """A token to pass as ``resume`` to a new watch, in this client or any other.

        The new watch continues after the last event that this watch has returned.
        """
        return self._session.token()

    @property
    def missing_slots(self) -> frozenset[int]:
        """The slots that are not watched yet, because they were unavailable when the watch began.

        Read this after `begin` has returned. The set is then empty unless the watch was created
        with ``skip_stopped=True``.
        """
        return self._session.missing_slots

    def close(self) -> None:
        """End the watch. A thread or task that waits for an event stops waiting."""
        self._closed = True
        self._close_links()
        if self._fetch is not None:
            self._fetch.cancel()

    def _open_links(self) -> AsyncLinks:
        if self._links is None:
            self._links = self._transport.links()
            finalize(self, self._links.close)
        return self._links

    def _close_links(self) -> None:
        if self._links is not None:
            self._links.close()
            self._links = None

    async def _drive[T](self, flow: WatchFlow[T]) -> T | None:
        """Run a `WatchSession` generator, performing the I/O steps that it yields.

        Return the generator's result, or None if the watch is closed first.
        """
        try:
            step = next(flow)
            while not self._closed:
                if isinstance(step, Listen):
                    step = flow.send(await self._open_links().listen(step))
                elif isinstance(step, Exchange):
                    step = flow.send(await self._transport.exchange(step.sends, step.deadline))
                elif isinstance(step, AwaitFetch):
                    step = flow.send(await self._await_fetch(step))
                else:
                    pause = sleep if step.until is None else step.until.wait
                    await pause(max(0.0, step.seconds))
                    step = flow.send([])
        except StopIteration as stop:
            value: T = stop.value
            return value
        finally:
            flow.close()
        return None

    async def _await_fetch(self, step: AwaitFetch) -> Fetched | None:
        """Wait a moment for the fetch, which runs as a task. Raise its error if it has failed."""
        if self._fetch is None:
            self._fetch = start_awaited(self._drive(step.flow))
            self._fetch.add_done_callback(_retrieve_exception)
        fetch = self._fetch
        await wait([fetch], timeout=FETCH_WAIT_S)
        if self._closed or not fetch.done():
            return None
        self._fetch = None
        return fetch.result()


@asynccontextmanager
async def _permit(permits: Semaphore) -> AsyncIterator[None]:
    """Hold one permit of the semaphore during an ``async with`` block that starts a watch.

    The permit is released after `_PERMIT_S` seconds at the latest, so that a watch that is waiting
    for a node does not keep other watches from starting.
    """
    await permits.acquire()
    over = get_running_loop().create_future()
    over.add_done_callback(lambda _: permits.release())
    timer = get_running_loop().call_later(_PERMIT_S, over.cancel)
    try:
        yield
    finally:
        timer.cancel()
        over.cancel()


def _retrieve_exception(task: Task[Any]) -> None:
    """Retrieve a task's exception, so that asyncio does not log it as never retrieved."""
    if not task.cancelled():
        task.exception()
