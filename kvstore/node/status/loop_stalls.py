"""How long the event loop was blocked, for operators who look into slow requests.

One thread does all the work of a node, so a request may have to wait for a whole event loop
iteration before it is handled. The node records the longest iteration some times a second. The
longest of all is kept for one full window and until the end of the next, so that no scrape misses
it.
"""

from collections.abc import Callable
from math import inf
from typing import Final

STALL_MS: Final = 25
"""An event loop iteration of at least this length counts as a stall. That is several times as long
as a group of writes takes."""

WINDOW_MS: Final = 60_000

LASTING_MS: Final = 2_000
COUNTED_MS_MAX: Final = 500
"""Consecutive stalls of `LASTING_MS` in all show a lack of CPU time. One long pause does not, so
each counts for at most `COUNTED_MS_MAX`."""


class LoopStalls:
    """Counts event loop stalls, and tracks the longest iteration of the last 1 to 2 minutes.

    Args:
        now_ms: Monotonic time in milliseconds.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._window_began_ms = now_ms()
        self._longest_ms = 0.0
        self._previous_ms = 0.0
        self._consecutive_ms = 0.0
        self.lasting_at_ms = -inf
        """When stalls have last shown a lack of CPU time."""
        self.total = 0
        """Stalls since the start, at most one for each call of `record`."""

    def record(self, ms: float) -> None:
        """Record the duration of the longest event loop iteration since the last call."""
        self._next_window()
        if ms >= STALL_MS:
            self.total += 1
            self._consecutive_ms += min(ms, COUNTED_MS_MAX)
            if self._consecutive_ms >= LASTING_MS:
                self.lasting_at_ms = self._now_ms()
        else:
            self._consecutive_ms = 0.0
        self._longest_ms = max(self._longest_ms, ms)

    @property
    def longest_ms(self) -> float:
        """The duration of the longest event loop iteration in the last one to two minutes."""
        self._next_window()
        return max(self._longest_ms, self._previous_ms)

    def _next_window(self) -> None:
        windows = (self._now_ms() - self._window_began_ms) // WINDOW_MS
        if windows:
            self._previous_ms = self._longest_ms if windows == 1 else 0.0
            self._longest_ms = 0.0
            self._window_began_ms += windows * WINDOW_MS
