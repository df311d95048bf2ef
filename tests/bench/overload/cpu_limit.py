"""Limit the CPU time of a process as a container does, but without cgroups. Linux only.

The process is stopped once it has used its quota for a period, and continued in the next one.
Time above the quota is taken from the following periods, and unused time is lost.
"""

import os
import signal
import time
from typing import Final

from tests.support.processes import cpu_us

PERIOD_S: Final = 0.1
CHECK_S_MIN: Final = 0.001


class CpuLimit:
    """The limit of one process. `phase` shortens the first period by that fraction."""

    def __init__(self, pid: int, share: float, phase: float = 0) -> None:
        self._pid = pid
        self._quota_s = share * PERIOD_S
        self._allowed_s = self._used_s() + self._quota_s
        self._renew_at = time.monotonic() + (1 - phase) * PERIOD_S
        self._is_stopped = False
        self.was_reached = False

    def enforce(self) -> float:
        """Stop or continue the process, and return the seconds until the next call is due."""
        now = time.monotonic()
        used_s = self._used_s()
        if now >= self._renew_at:
            self._renew_at += PERIOD_S
            self._allowed_s = min(self._allowed_s, used_s) + self._quota_s
        left_s = self._allowed_s - used_s
        is_reached = left_s <= 0
        if is_reached != self._is_stopped:
            os.kill(self._pid, signal.SIGSTOP if is_reached else signal.SIGCONT)
        self._is_stopped = is_reached
        self.was_reached |= is_reached
        return max(CHECK_S_MIN, min(self._renew_at - now, PERIOD_S if is_reached else left_s))

    def _used_s(self) -> float:
        return cpu_us(self._pid) / 1e6
