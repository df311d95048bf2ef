"""The timer that drives takeovers, retries and deadlines.

It fires twenty times a second while work is in progress, and otherwise once a second: more frequent
calls were a third of the cost of an idle process.
"""

import asyncio
from collections.abc import Callable
from typing import Final

TICK_INTERVAL_S = 0.05
REST_INTERVAL_S: Final = 1.0

LATE_MS: Final = 20
"""Timer delay above which the event loop, or the whole machine, counts as overloaded."""


class Ticker:
    """A periodic timer that slows down while the node is idle.

    Args:
        tick: Called each time the timer fires.
        is_busy: Returns whether work is in progress.
    """

    def __init__(self, tick: Callable[[], None], is_busy: Callable[[], bool]) -> None:
        self._tick = tick
        self._is_busy = is_busy
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._due = self._loop.time()
        self._idle_tick_at = self._due
        self.is_resting = False
        """Whether the timer is waiting for its long, idle interval; see `hurry`."""
        self.late_ms = 0.0
        """Milliseconds by which the latest tick was behind its schedule."""

    @property
    def is_running(self) -> bool:
        """Whether the timer was started."""
        return self._timer is not None

    @property
    def is_late(self) -> bool:
        """Whether the latest tick was more than `LATE_MS` behind its schedule."""
        return self.late_ms > LATE_MS

    def run(self) -> None:
        """Run the tick callback now, and schedule its next run."""
        now = self._loop.time()
        if not self.is_running:  # the first call is not late, however long the node has waited
            self._due = now
        self.late_ms = 1_000 * (now - self._due)
        self._idle_tick_at = now + REST_INTERVAL_S
        try:
            self._tick()
        finally:  # without the timer no request would ever time out
            self._schedule_next()

    def hurry(self) -> None:
        """Reschedule the timer to fire in `TICK_INTERVAL_S`; call this when an idle node gets work.

        While the node is idle, the timer fires only every `REST_INTERVAL_S`.
        """
        assert self._timer is not None
        self._timer.cancel()
        self.is_resting = False
        self._call_at(self._loop.time() + TICK_INTERVAL_S, self._tick_if_needed)

    def _tick_if_needed(self) -> None:
        """Run the tick callback, unless the node is idle and the callback has run recently.

        "Recently" means within the last `REST_INTERVAL_S` seconds. In both cases, the timer is
        scheduled again.
        """
        # `hurry` schedules this shortly after an idle node has received work. Usually that work has
        # finished by now, and needs no tick.
        if self._is_busy() or self._loop.time() >= self._idle_tick_at:
            self.run()
        else:
            self._schedule_next()

    def _schedule_next(self) -> None:
        self.is_resting = not self._is_busy()
        soon = self._loop.time() + TICK_INTERVAL_S
        self._call_at(max(self._idle_tick_at, soon) if self.is_resting else soon, self.run)

    def _call_at(self, due: float, function: Callable[[], None]) -> None:
        self._due = due
        self._timer = self._loop.call_at(due, function)

    def close(self) -> None:
        """Stop the timer, if it was started."""
        self.is_resting = False
        if self._timer is not None:
            self._timer.cancel()
