"""Limits how many commits of one client increment the same counter at the same time.

Across slots, such commits lock the counter one after the other. Hundreds at once would time out at
the nodes, be sent again, and often end with an unknown outcome. So the excess waits in the client.

A place is held only during the commit, and places are taken in the order of their keys. So there is
no deadlock. A race between threads can only let a few more commits through.

In an outage, commits that need an unavailable slot would fill all places and block the others. So
a queue in which no commit has begun for `ATTEMPT_S` is *stalled*: all its commits begin, and later
ones form a new queue.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from kvstore.client.outcomes import shown, text_key
from kvstore.client.retry import ATTEMPT_S
from kvstore.client.transactions.limiter import Limiter
from kvstore.cluster.operations import Incr
from kvstore.errors import DeadlineExceeded

if TYPE_CHECKING:
    from collections.abc import Callable

    from kvstore.client.exchange import Flow, Waitable
    from kvstore.client.transactions.attempts import Attempt

COMMITS_MAX: Final = 32
"""Enough commits to share fsyncs where the counter needs no lock (rules 25 and 36)."""


class _Queue:
    """The running and waiting commits at one counter."""

    def __init__(self, now: float) -> None:
        self.limiter = Limiter(COMMITS_MAX)
        self.is_stalled = False
        self._moved_at = now

    def wait(self, attempt: Attempt, signal: Waitable, until: float) -> Flow[bool]:
        """Wait for a place or a stall; return False if the time `until` comes first."""
        core = attempt.core
        while not self.is_stalled:
            wake_at = min(until, self._moved_at + ATTEMPT_S)
            if (yield from self.limiter.enter(core, attempt.deadline, signal, until=wake_at)):
                self._moved_at = core.now()
                break
            if core.now() >= self._moved_at + ATTEMPT_S:
                self.is_stalled = True
            elif core.now() >= until:
                return False
        return True


class CounterQueues:
    """The commits of one client across tags, by the counters that they increment."""

    def __init__(self) -> None:
        self._queues: dict[bytes, _Queue] = {}

    def commit(self, attempt: Attempt, new_signal: Callable[[], Waitable]) -> Flow[bool]:
        """Wait for a place at each counter of an attempt, and then run `Attempt.commit`."""
        if attempt.phase.has_conflict or not attempt.used.is_across_tags:
            return (yield from attempt.commit())
        core = attempt.core
        # A commit that begins shortly before its deadline is likely to have an unknown outcome.
        until = attempt.deadline - min(2 * ATTEMPT_S, attempt.seconds_left / 5)
        began_at = core.now()
        places = []
        try:
            for key in sorted([key for key, op in attempt.writes.items() if isinstance(op, Incr)]):
                queue = self._queues.get(key)
                if queue is None or queue.is_stalled:
                    queue = _Queue(core.now())
                    self._queues[key] = queue
                signal = new_signal()
                places.append((key, queue, signal))
                if not (yield from queue.wait(attempt, signal, until)):
                    raise _too_busy(attempt, key)
            attempt.queued_s = core.now() - began_at
            return (yield from attempt.commit())
        finally:
            for key, queue, signal in places:
                queue.limiter.leave(signal, core.now())
                if queue.limiter.is_empty and self._queues.get(key) is queue:
                    self._queues.pop(key, None)


def _too_busy(attempt: Attempt, key: bytes) -> DeadlineExceeded:
    return DeadlineExceeded(
        f"{attempt.what}: the time ran out while it waited for other increments of"
        f" {shown(text_key(key))}; the transaction was not committed; run fewer at once, allow a"
        " longer timeout, or check `kvstore status`"
    )
