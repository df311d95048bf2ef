"""A limit on concurrent operations, for threads and tasks. The excess waits in order.

Unlike a semaphore, it takes no lock, and a caller that is interrupted cannot use it up for good.
"""

from __future__ import annotations

from itertools import islice
from math import inf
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
        self, core: ClientCore, deadline: float, signal: Waitable, *, until: float = inf
    ) -> Flow[bool]:
        """Wait until an operation may begin; return False at `deadline` or `until`.

        `signal` is a new event, which must be passed to `leave` in any case. Another call with the
        same signal keeps its position in the queue.
        """
        self._deadlines[signal] = deadline
        while len(self._deadlines) > self._limit and signal not in self._running(core.now()):
            seconds = min(deadline, until) - core.now()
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
