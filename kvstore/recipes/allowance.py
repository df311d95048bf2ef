"""The result of a rate limit check, and the calculation of the time to wait."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Allowance:
    """The result of a rate limit check.

    Attributes:
        allowed: Whether the call is within the limit.
        left: How many more calls would be allowed now.
        wait: Seconds until a call is allowed, if nobody else calls; 0 if this one is.
    """

    allowed: bool
    left: int
    wait: float


def seconds_to_wait(
    limit: int, seconds: float, before: int, now: int, share: float, amount: int = 1
) -> float:
    """Return the seconds that a caller refused by a sliding-window rate limit has to wait.

    Args:
        limit: How many calls are allowed within ``seconds``.
        seconds: The length of a window.
        before: The calls in the previous window. Their weight falls linearly from 1 to 0 during
            the current window.
        now: The calls in the current window.
        share: How much of the current window has passed, from 0 to 1.
        amount: For how many calls the caller asked, up to ``limit``.

    In both examples the limit is 10, so one more call fits once the weighted count is down to 9.
    In the first, that happens within the current window. In the second, the current window is full,
    so the caller waits until a tenth of the next window has passed.

    >>> seconds_to_wait(10, 64, before=16, now=0, share=0.25)  # until only 9 of the 16 count
    12.0
    >>> seconds_to_wait(10, 60, before=0, now=10, share=0.5)  # in the next window, 9 of these 10
    36.0
    """
    if now + amount <= limit:
        return (1 - (limit - now - amount) / before - share) * seconds
    return (1 - share + 1 - (limit - amount) / now) * seconds
