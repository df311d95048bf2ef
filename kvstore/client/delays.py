"""Logs why a client's work is delayed.

A call that fails says why in its error. But a watch, a call with a long timeout, and a caller that
repeats failed calls all keep waiting, so the log is the only place that can name the cause. Short
delays, such as a failover, are normal and are not logged. A client may have a thousand calls and
watches that are delayed by the same fault, so they share one rate limit.
"""

import logging
from collections.abc import Callable
from math import inf
from typing import Final

log = logging.getLogger(__name__)

QUIET_S: Final = 5.0
"""A delay is logged once it has lasted this long. A call with the default timeout ends before."""

REPEAT_S: Final = 30.0
"""Minimum interval between two warnings of a client about the same kind of delay."""


class DelayLog:
    """The warnings of one client. `now` is its clock.

    There is no lock: a race between threads logs a warning twice.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._warned_at: dict[str, float] = {}
        self._first_timeout_at = -inf
        self._last_timeout_at = -inf

    def warn(self, subject: str, activity: str, since: float, cause: str) -> None:
        """Log "SUBJECT has been ACTIVITY for N s: CAUSE", unless N is small or this is a repeat.

        `activity` is the kind of delay, and must be a constant.
        """
        now = self._now()
        if now - since >= QUIET_S and now - self._warned_at.get(activity, -inf) >= REPEAT_S:
            self._warned_at[activity] = now
            log.warning("%s has been %s for %d s: %s", subject, activity, now - since, cause)

    def note_retry(self, since: float, cause: str) -> None:
        """Record that a call, which began at the time `since`, sends a request again."""
        self.warn("the client", "retrying", since, cause)

    def note_timeout(self, cause: str) -> None:
        """Record that a call has run out of time. Timeouts within `REPEAT_S` form one delay."""
        now = self._now()
        if now - self._last_timeout_at > REPEAT_S:
            self._first_timeout_at = now
        self._last_timeout_at = now
        self.warn("the client", "running into timeouts", self._first_timeout_at, cause)
