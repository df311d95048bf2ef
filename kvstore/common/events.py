"""Events with the same two methods for threads and for asyncio tasks."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress


class Signal:
    """An event for threads, whose `set` never blocks.

    `threading.Event` cannot guarantee that: an interrupt such as `KeyboardInterrupt` can leave its
    internal lock held.
    """

    def __init__(self) -> None:
        self._unset = threading.Lock()
        self._unset.acquire()

    def set(self) -> None:
        """Set the event, and wake all waiting threads."""
        with suppress(RuntimeError):  # it is set already
            self._unset.release()

    def wait(self, seconds: float) -> None:
        """Block until the event is set, for at most `seconds`."""
        if self._unset.acquire(timeout=seconds):
            self.set()


class AsyncSignal:
    """An event for asyncio tasks, with a timeout on waiting."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def set(self) -> None:
        """Set the event, and wake all waiting tasks."""
        self._event.set()

    async def wait(self, seconds: float) -> None:
        """Wait until the event is set, for at most `seconds`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._event.wait()
