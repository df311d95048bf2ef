"""Measures how long a node's event loop waits for disk reads.

A read that misses the caches blocks the event loop, but costs no CPU time and returns few bytes.
So work that is limited by an estimate of its cost must count these waits too. They decide only
when work yields, and never what a call returns.

Reads are not timed one by one, which would slow down cached ones. Instead, `DiskWaits.waited_us`
is a clock. It advances by the time that the thread has spent off the CPU, if the kernel has read
disk blocks for the thread meanwhile. That may include idle time, so compare only readings from one
callback of the event loop. Only Linux counts blocks by thread; elsewhere the clock stands still.
"""

from time import perf_counter, thread_time
from typing import Final

from kvstore.system.resources import blocks_read

SAMPLE_S: Final = 0.000_5
"""The resolution of the clock. A sample takes two system calls."""

WAIT_S_MAX: Final = 0.25
"""A longer wait counts as this long. Background work pauses for a multiple of its waits, and must
not stay away for hours after a disk has hung or the process was suspended."""


def never_waited_us() -> int:
    """Stand in for `DiskWaits.waited_us` where waits are not measured."""
    return 0


class DiskWaits:
    """The clock of one thread's waits for the disk."""

    def __init__(self) -> None:
        self._total_us = 0
        self._sampled_at = perf_counter()
        self._off_cpu_s = self._sampled_at - thread_time()
        self._blocks = blocks_read()

    def waited_us(self) -> int:
        """Read the clock, in microseconds."""
        now = perf_counter()
        if now - self._sampled_at >= SAMPLE_S:
            off_cpu_s = now - thread_time()
            blocks = blocks_read()
            if blocks != self._blocks:
                wait_s = min(max(off_cpu_s - self._off_cpu_s, 0), WAIT_S_MAX)
                self._total_us += round(1e6 * wait_s)
            self._sampled_at = now
            self._off_cpu_s = off_cpu_s
            self._blocks = blocks
        return self._total_us
