"""A monotonic clock that includes system suspend, and deadlines based on it."""

import sys
import time
from math import inf


def boot_time() -> float:
    """Return monotonic time in seconds, including time for which the machine was suspended.

    On Linux and macOS, `time.monotonic` stops during a suspend. With that clock, a laptop or a
    virtual machine could wake up and believe that it still holds a lease that has passed to
    another client. On Windows, `time.monotonic` keeps counting during a suspend.
    """
    if sys.platform != "win32":
        # macOS has only the second clock, which is its `mach_continuous_time`.
        for name in ("CLOCK_BOOTTIME", "CLOCK_MONOTONIC_RAW"):
            if hasattr(time, name):
                return time.clock_gettime(getattr(time, name))
    return time.monotonic()


def end_of(timeout: float | None) -> float:
    """Return the `boot_time` deadline for a timeout that starts now; infinity for None."""
    return inf if timeout is None else boot_time() + timeout


def left_until(end: float) -> float:
    """Return the seconds left until the deadline `end`, or 0 if it has passed."""
    return max(0.0, end - boot_time())
