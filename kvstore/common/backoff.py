"""Exponential backoff: the delay before a retry grows with each failure, up to a maximum."""

from typing import Final

_EXPONENT_MAX: Final = 64
"""Every delay has reached its maximum by then. A larger exponent could overflow a float."""


def backoff_s(earlier_retries: int, first_s: float, max_s: float, factor: float = 2.0) -> float:
    """Return the delay before a retry, in seconds. A caller that needs jitter applies it.

    Args:
        earlier_retries: Number of retries since the last success; 0 before the first retry.
        first_s: The delay before the first retry.
        max_s: The longest delay.
        factor: Each delay is this many times the previous delay.

    >>> [backoff_s(retries, first_s=0.5, max_s=3.0) for retries in (0, 1, 2, 3, 10**6)]
    [0.5, 1.0, 2.0, 3.0, 3.0]
    """
    return min(first_s * factor ** min(earlier_retries, _EXPONENT_MAX), max_s)
