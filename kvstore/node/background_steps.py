"""Runs background work in steps of about half a millisecond, because requests wait for each step.

The node's timer gives each kind of work its budget, and so sets its pace. This module only decides
when the budget is spent. A step's length is proportional to the interval that it covers:

- A node with clients takes a short step every `INTERVAL_MS`, while any budget is left.
- If the event loop is late, the step is longer, so that load does not slow the work down.
- An idle node takes one long step when its timer fires, and so needs no further wake-up.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from kvstore.cluster.scheduling.steps import WHOLE_STEP_MS, SteppedWork

INTERVAL_MS: Final = 5


class BackgroundSteps:
    """Schedules the steps of a node's background work.

    Args:
        kinds: The kinds of work.
        wake: Gives the replication core the time, and schedules the handling of its outputs.
    """

    def __init__(self, kinds: Sequence[SteppedWork], wake: Callable[[], None]) -> None:
        self._kinds = kinds
        self._wake = wake
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._written_total = 0

    @property
    def is_scheduled(self) -> bool:
        """Whether the steps continue without the node's timer."""
        return self._timer is not None

    def tick(self, *, is_idle: bool, written_total: int) -> None:
        """Start spending the budgets, which the node's timer has just renewed.

        Args:
            is_idle: Whether no client is using this node.
            written_total: The store's write counter. Clients also wait for a mere replica.
        """
        has_written = written_total != self._written_total
        self._written_total = written_total
        if is_idle and not has_written:
            self._cancel()
            self._step(WHOLE_STEP_MS)
        elif not self.is_scheduled:
            self._schedule()

    def close(self) -> None:
        """Take no further steps."""
        self._kinds = ()
        self._cancel()

    def _cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _schedule(self) -> None:
        if any(work.has_step for work in self._kinds):
            now = self._loop.time()
            self._timer = self._loop.call_later(INTERVAL_MS / 1_000, self._on_timer, now)

    def _on_timer(self, scheduled_at: float) -> None:
        self._timer = None
        elapsed_ms = round(1_000 * (self._loop.time() - scheduled_at))
        self._wake()
        self._step(min(max(elapsed_ms, INTERVAL_MS), WHOLE_STEP_MS))
        self._schedule()

    def _step(self, interval_ms: int) -> None:
        for work in self._kinds:
            if work.has_step:
                work.step(interval_ms)
