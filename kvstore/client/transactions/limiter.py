"""A limit on concurrent operations, for threads and tasks. The excess waits in order.

Unlike a semaphore, it takes no lock, and a caller that is interrupted cannot use it up for good.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

from kvstore.client.exchange import Pause

if TYPE_CHECKING:
    from kvstore.client.core import ClientCore
    from kvstore.client.exchange import Flow, Waitable


class Limiter:
    """A queue of operations, of which the first `limit` run."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._deadlines: dict[Waitable, float] = {}

    @property
    def is_empty(self) -> bool:
        """Whether no operation runs or waits."""
        return not self._deadlines

    def enter(
        self, core: ClientCore, deadline: float, signal: Waitable, *, needed_s: float = 0.0
    ) -> Flow[bool]:
        """Wait until an operation may begin; return False if only `needed_s` are left before.

        `signal` is a new event, which must be passed to `leave` in any case.
        """
        self._deadlines[signal] = deadline
        while len(self._deadlines) > self._limit and signal not in self._running(core.now()):
            seconds = deadline - needed_s - core.now()
            if seconds <= 0:
                return False
            yield Pause(seconds, until=signal)
        return True

    def leave(self, signal: Waitable, now: float) -> None:
        """End an operation or its wait, and wake the next one."""
        if self._deadlines.pop(signal, None) is not None:
            for each in self._running(now):
                each.set()

    def _running(self, now: float) -> list[Waitable]:
        # An interrupt may have skipped `leave`, so an entry does not count after its deadline.
        entries = self._deadlines.copy().items()
        return [*islice((signal for signal, deadline in entries if deadline > now), self._limit)]
