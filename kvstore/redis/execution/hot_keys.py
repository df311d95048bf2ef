"""Tracks the *hot keys* of a partition: those for which gateways have competed recently.

A group that uses a hot key would probably conflict, so it takes a turn before it writes. All other
groups commit at once, which takes one request instead of three. For example, the workers of a job
queue share the queue's list, but not their jobs or their heartbeats.

A group reads its keys again after it has waited for a turn or the lock, and those that have changed
become hot. If it had a conflict and finds no change, all its keys become hot. The usual cause is
the lock of a gateway that keeps losing to our writes, and turns are cheaper for both than the lock.

A wrong prediction costs a conflict or a needless turn. It never affects the result of a command.
"""

from collections.abc import Iterable
from typing import Final

from kvstore.redis.storage.cache import forget_oldest

HOT_S: Final = 1.0
"""How long a key stays hot after it was last marked."""

HOT_KEYS_MAX: Final = 1_000
"""Limit on the tracked keys of a partition. The least recently marked keys are evicted first."""


class HotKeys:
    """A bounded set of key names that expire. `now` is the monotonic time in seconds."""

    def __init__(self) -> None:
        self._hot_until: dict[bytes, float] = {}

    def add(self, names: Iterable[bytes], now: float) -> None:
        """Mark these keys as hot for the next `HOT_S`."""
        for name in names:
            self._hot_until.pop(name, None)  # so that the key moves to the end
            self._hot_until[name] = now + HOT_S
        forget_oldest(self._hot_until, HOT_KEYS_MAX)

    def includes_any(self, names: set[bytes], now: float) -> bool:
        """Return whether any of these keys is hot."""
        return any(now < self._hot_until[name] for name in self._hot_until.keys() & names)
