"""A first-in, first-out semaphore.

A `threading.Semaphore` gives a released permit to the thread that asks first. Often this is the
thread that released it, because it still runs while the others must be woken. So with more threads
than permits, some threads work and the others wait until their time is over.
"""

from __future__ import annotations

import threading
from collections import deque


class FifoSemaphore:
    """A number of permits, given out in the order in which threads ask for them.

    Args:
        count: How many threads may have a permit at a time.
    """

    def __init__(self, count: int) -> None:
        self._free = count
        self._lock = threading.Lock()
        self.waiting: deque[threading.Lock] = deque()
        """The locks of the waiting threads. Each thread is blocked by its own lock."""

    def take(self) -> bool:
        """Take a permit; returns False if none is free."""
        with self._lock:
            if not self._free:
                return False
            self._free -= 1
            return True

    def acquire(self, seconds: float) -> bool:
        """Wait for a permit; returns False if there was none within so many seconds."""
        mine, waits = threading.Lock(), False
        mine.acquire()
        try:
            with self._lock:
                if self._free:
                    self._free -= 1
                    return True
                waits = True
                self.waiting.append(mine)
            return mine.acquire(timeout=seconds) or not self._leave(mine)
        except BaseException:  # an interrupt
            if waits and not self._leave(mine):
                self.release()
            raise

    def release(self) -> None:
        """Give the permit to the next thread."""
        with self._lock:
            if self.waiting:
                self.waiting.popleft().release()
            else:
                self._free += 1

    def _leave(self, mine: threading.Lock) -> bool:
        """Stop waiting; returns False if the permit came meanwhile."""
        with self._lock:
            if mine not in self.waiting:
                return False
            self.waiting.remove(mine)
            return True
