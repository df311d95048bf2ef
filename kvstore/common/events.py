"""An event for threads. `async_events` has one with the same two methods for asyncio tasks."""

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
