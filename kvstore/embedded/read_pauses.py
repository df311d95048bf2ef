"""Makes threads that read without the store's thread release the GIL for other threads.

A write needs the GIL again after each of its system calls. A thread that reads in a loop never
blocks, so it would keep the GIL for a whole switch interval (5 ms) each time. Therefore a reader
sleeps briefly, at most twice in a millisecond:

- after a get, while another thread is writing. A pause costs at least ten gets.
- after a page, while any other thread uses a store. A pause costs less than a page.

A program with one thread never pauses. Pauses affect only speed, so they need no lock.
"""

import threading
import time
from typing import Final

from kvstore.system.clock import monotonic
from kvstore.system.forks import after_fork_in_child

READ_PAUSE_S: Final = 0.000_05
"""How long a single reader sleeps."""

PAUSE_PER_READER_S: Final = 0.000_2
"""Added to a pause for each reader that is already pausing. Otherwise many readers would all be
waiting for the GIL again, and the store's thread would rarely be the one to get it."""

READ_PAUSE_INTERVAL_S: Final = 0.000_5
"""How long a reader may run between its pauses, including its wait for the GIL."""

AFTER_WRITE_S: Final = 0.005
"""How long a thread still counts as writing after a write. A transaction or a queue's job is
several calls, and needs the GIL between them too."""

AFTER_USE_S: Final = 1.0
"""How long a thread still counts as using a store, after a page or a call of the store's thread."""


class _Reader(threading.local):
    pause_at = float("-inf")
    """The monotonic time before which this thread does not pause again."""


class ReadPauses:
    """Tracks which threads use the stores, and pauses the readers for them."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget all threads, as a forked child must."""
        self.writers: set[int] = set()
        """Ids of the threads that are waiting for a write."""
        self.last_write: tuple[int, float] | None = None
        """The thread that has written last, and the time until which it counts as writing."""
        self._last_user: int | None = None
        self._shared_until = float("-inf")
        self._paused: set[int] = set()
        self._reader = _Reader()

    def note_use(self, caller: int) -> None:
        """Record that a thread reads a page, or calls the store's thread."""
        if self._last_user not in (caller, None):
            self._shared_until = monotonic() + AFTER_USE_S
        self._last_user = caller

    def end_write(self, caller: int) -> None:
        """Remove a thread from `writers`, if it is there."""
        if caller in self.writers:
            self.writers.discard(caller)
            self.last_write = (caller, monotonic() + AFTER_WRITE_S)

    def after_get(self) -> None:
        """Pause if that is due. It never is without `writers` or a `last_write`."""
        now = monotonic()
        if now < self._reader.pause_at:
            return
        writer, writes_until = self.last_write or (None, now)
        if self.writers or (now < writes_until and writer != threading.get_ident()):
            self._pause(now)
        elif now >= writes_until:
            self.last_write = None

    def after_page(self) -> None:
        """Pause if that is due."""
        self.note_use(threading.get_ident())
        now = monotonic()
        if now >= self._reader.pause_at and (self.writers or now < self._shared_until):
            self._pause(now)

    def _pause(self, now: float) -> None:
        caller = threading.get_ident()
        extra_s = len(self._paused) * PAUSE_PER_READER_S
        self._reader.pause_at = now + extra_s + READ_PAUSE_INTERVAL_S
        try:
            self._paused.add(caller)
            time.sleep(extra_s + READ_PAUSE_S)
        finally:
            self._paused.discard(caller)


pauses: Final = ReadPauses()
"""One for all stores, because they share the GIL."""
after_fork_in_child(pauses.reset)
