"""An event for asyncio tasks, with the methods of `events.Signal`."""

import asyncio


class AsyncSignal:
    """An event for asyncio tasks, with a timeout on waiting."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def set(self) -> None:
        """Set the event, and wake all waiting tasks."""
        self._event.set()

    def clear(self) -> None:
        """Make later calls of `wait` wait again."""
        self._event.clear()

    async def wait(self, seconds: float) -> bool:
        """Return whether the event is set within `seconds`."""
        try:
            async with asyncio.timeout(seconds):
                return await self._event.wait()
        except TimeoutError:
            return False
