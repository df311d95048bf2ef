"""Limits how many commits of one client increment the same counter at the same time.

Across slots, such commits lock the counter one after the other. Hundreds at once would time out at
the nodes, be sent again, and often end with an unknown outcome. So the excess waits in the client.

A place is held only during the commit, and places are taken in the order of their keys. So there is
no deadlock. A race between threads can only let a few more commits through.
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


class CounterQueues:
    """The commits of one client across tags, by the counters that they increment."""

    def __init__(self) -> None:
        self._limiters: dict[bytes, Limiter] = {}

    def commit(self, attempt: Attempt, new_signal: Callable[[], Waitable]) -> Flow[bool]:
        """Wait for a place at each counter of an attempt, and then run `Attempt.commit`."""
        if attempt.phase.has_conflict or not attempt.used.is_across_tags:
            return (yield from attempt.commit())
        core = attempt.core
        # A commit that begins shortly before its deadline is likely to have an unknown outcome.
        needed_s = min(2 * ATTEMPT_S, attempt.seconds_left / 5)
        began_at = core.now()
        places = []
        try:
            for key in sorted([key for key, op in attempt.writes.items() if isinstance(op, Incr)]):
                limiter = self._limiters.setdefault(key, Limiter(COMMITS_MAX))
                signal = new_signal()
                places.append((key, limiter, signal))
                entering = limiter.enter(core, attempt.deadline, signal, needed_s=needed_s)
                if not (yield from entering):
                    raise _too_busy(attempt, key)
            attempt.queued_s = core.now() - began_at
            return (yield from attempt.commit())
        finally:
            for key, limiter, signal in places:
                limiter.leave(signal, core.now())
                if limiter.is_empty:
                    self._limiters.pop(key, None)


def _too_busy(attempt: Attempt, key: bytes) -> DeadlineExceeded:
    return DeadlineExceeded(
        f"{attempt.what}: the time ran out while it waited for other increments of"
        f" {shown(text_key(key))}; the transaction was not committed; run fewer at once, allow a"
        " longer timeout, or check `kvstore status`"
    )
