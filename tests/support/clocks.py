"""Replaces the clocks that the product reads, mainly for `virtual_time` and `steady_clock`."""

import time
from contextlib import contextmanager

import pytest

from kvstore.system import clock as system_clock


@contextmanager
def replaced_clocks(replacement):
    """Replace the monotonic clock, the wall clock and the clock of leases within the block.

    Args:
        replacement: Takes a function that reads a real clock in nanoseconds, and returns the
            function to use instead.
    """
    monotonic, gettime = time.monotonic, getattr(time, "clock_gettime", None)
    with pytest.MonkeyPatch.context() as patch:
        for name in ("monotonic", "time"):
            read_ns = replacement(getattr(time, f"{name}_ns"))
            patch.setattr(time, f"{name}_ns", read_ns)
            patch.setattr(time, name, lambda read_ns=read_ns: read_ns() / 1e9)
        if hasattr(time, "CLOCK_BOOTTIME"):
            boot_ns = replacement(lambda: time.clock_gettime_ns(time.CLOCK_BOOTTIME))
            patch.setattr(
                time,
                "clock_gettime",
                lambda clock: boot_ns() / 1e9 if clock == time.CLOCK_BOOTTIME else gettime(clock),
            )
        _set_system_clock(time.monotonic)
        try:
            yield
        finally:
            _set_system_clock(monotonic)


def told_time(unix_s):
    """Return a replacement for the flow `cluster_time`, as if a node told this time."""

    def flow(core, deadline):
        yield from core.ready(deadline)
        return int(1_000 * unix_s)

    return flow


def _set_system_clock(monotonic):
    """Change the function inside the client's clock, which ignores changes of `time` on purpose."""
    system_clock.monotonic.__setstate__((monotonic, (), {}, None))
