"""An event for asyncio tasks, with the two methods of `events.Signal`."""

import asyncio
from contextlib import suppress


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
