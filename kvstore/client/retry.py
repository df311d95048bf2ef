"""When to retry, and when not to.

Waits follow exponential backoff with *full jitter* (Brooker, "Exponential Backoff And Jitter", AWS
2015): a random time between 0 and a limit that doubles. After a broken connection the first retry
goes to another node at once, which makes a failover short.

Retries make a slow or full cluster slower. So they are paid from a *budget* (Finagle's
``RetryBudget``): each success earns a fraction of a retry, and each second earns a few. A client
without credit waits for its answer or reports `Overloaded`. Other retries need no credit, as a
refused connection costs a node nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from kvstore.cluster.limits import REQUEST_TIMEOUT_MS_MAX

if TYPE_CHECKING:
    from random import Random

BACKOFF_SECONDS_MIN: Final = 0.004
"""About one round trip with an fsync, which is the time that a takeover needs."""

BACKOFF_SECONDS_MAX: Final = 0.4

ATTEMPT_SECONDS: Final = 0.5
"""A node that is silent for so long is given up, and another node is asked. A frozen node costs a
caller about a second in all."""

ATTEMPT_SECONDS_PER_OPERATION: Final = 0.0002
"""Added for each operation, so that a large batch does not look like silence."""

ATTEMPT_SECONDS_PER_BYTE: Final = 1e-7

ANSWER_SECONDS_MAX: Final = 0.25
ANSWER_SHARE: Final = 0.1
"""The share of a request's remaining time that is kept for its answer to arrive, and the most of
it."""

ANSWER_SECONDS_MIN: Final = 0.1
"""A node whose time was over is only silent if its answer takes longer than this."""

CREDITS_MAX: Final = 200.0
CREDITS_PER_SUCCESS: Final = 0.1
CREDITS_PER_SECOND: Final = 10.0


def backoff_seconds(attempt: int, chance: Random) -> float:
    """Return how long to wait before an attempt; the second attempt is number 1."""
    ceiling = min(BACKOFF_SECONDS_MAX, BACKOFF_SECONDS_MIN * 2.0 ** min(attempt, 16))
    return ceiling * chance.random()


def attempt_seconds(attempt: int, operations: int, size_bytes: int) -> float:
    """Return how long a node may be silent before another is asked; doubles each time."""
    base = ATTEMPT_SECONDS * 2.0 ** min(attempt, 16)
    return base + operations * ATTEMPT_SECONDS_PER_OPERATION + size_bytes * ATTEMPT_SECONDS_PER_BYTE


def node_ms(left_seconds: float, attempt_s: float) -> int:
    """Return the milliseconds that a node gets for a request.

    A request is answered as a whole. If one of its slots has no quorum, the node waits until the
    time is over, and then reports the outcome of each operation. This answer must arrive before the
    caller's time is over, and before the client gives the node up: or all other operations would
    fail too, and the node would be avoided.

    Args:
        left_seconds: The time that the caller has left.
        attempt_s: See `attempt_seconds`.

    >>> node_ms(20.0, 0.5), node_ms(1.0, 8.0), node_ms(3_600.0, 3_600.0)
    (500, 900, 600000)
    """
    kept_seconds = min(left_seconds * ANSWER_SHARE, ANSWER_SECONDS_MAX)
    seconds = min(left_seconds - kept_seconds, attempt_s)
    return min(max(1, int(1_000 * seconds)), REQUEST_TIMEOUT_MS_MAX)


class RetryBudget:
    """The credit for retries that may add to an overload.

    A race between threads costs one credit at most.
    """

    def __init__(self, now: float) -> None:
        self.credits: float = CREDITS_MAX
        self._counted_at = now

    def earn(self, successes: int) -> None:
        """Add credit for operations that were answered."""
        if self.credits < CREDITS_MAX:
            self.credits = min(CREDITS_MAX, self.credits + successes * CREDITS_PER_SUCCESS)

    def spend(self, now: float) -> bool:
        """Take the credit for one retry; returns False if there is none."""
        earned = max(0.0, now - self._counted_at) * CREDITS_PER_SECOND
        self._counted_at = now
        self.credits = min(CREDITS_MAX, self.credits + earned)
        if self.credits < 1.0:
            return False
        self.credits -= 1.0
        return True
