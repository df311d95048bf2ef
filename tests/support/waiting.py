"""Wait for what a test means to wait for, however busy the machine is."""

import asyncio
import time
from collections.abc import Callable

WAIT_S = 100.0
"""For anything that must happen. Only a failing test waits so long."""


def wait_for[T](condition: Callable[[], T | None], what: str, timeout_s: float = WAIT_S) -> T:
    """Wait until a condition holds, and return its value.

    The pauses grow with the time that has passed: many conditions ask nodes, which need the
    CPU themselves.
    """
    begun = time.monotonic()
    while not (found := condition()):
        waited_s = time.monotonic() - begun
        assert waited_s < timeout_s, f"not within {timeout_s:g} s: {what}"
        time.sleep(min(0.2, 0.01 + waited_s / 10))
    return found


async def until(condition: Callable[[], object], what: str) -> None:
    """Like `wait_for`, for conditions that this event loop brings about."""
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline, f"not within {WAIT_S:g} s: {what}"
        await asyncio.sleep(0.005)
