"""Scan cursors, and the bounded cache that holds them and the sources of scripts."""

import secrets
from collections import OrderedDict
from typing import Final

from kvstore.redis.errors import RedisError

CACHED_BYTES_MAX: Final = 64 * 1_048_576

OPEN_CURSORS_MAX: Final = 100_000
"""Limit on cursors that no client has sent back yet: one for each running or abandoned scan."""

USED_CURSORS_MAX: Final = 10_000
"""Limit on cursors that were sent back. They are kept for a client that retries."""

CURSOR_MAX: Final = 10**14 - 1
"""The highest cursor number. Lua formats numbers of up to 14 digits exactly."""


class BoundedCache[T]:
    """A cache of byte strings that evicts the oldest ones first.

    It holds at most `most` values, and at most `CACHED_BYTES_MAX` bytes in total.
    """

    def __init__(self, most: int) -> None:
        self._most = most
        self._values: OrderedDict[T, bytes] = OrderedDict()
        self._bytes = 0

    def get(self, key: T) -> bytes | None:
        """Return a value; None if it is not cached."""
        return self._values.get(key)

    def put(self, key: T, value: bytes) -> None:
        """Store a value, and evict the oldest ones above the limits."""
        self.pop(key)
        self._values[key] = value
        self._bytes += len(value)
        while len(self._values) > self._most or self._bytes > CACHED_BYTES_MAX:
            self.pop(next(iter(self._values)))

    def pop(self, key: T) -> bytes | None:
        """Remove a value, and return it."""
        value = self._values.pop(key, None)
        self._bytes -= len(value or b"")
        return value

    def clear(self) -> None:
        """Remove all values."""
        self._values.clear()
        self._bytes = 0


class Cursors:
    """Maps the cursor numbers that clients get from SCAN to scan positions.

    Each step of a scan gets a new cursor number. That cursor is *open* until the client sends it
    back to continue the scan. Then it moves to a smaller cache, in case the client retries.

    Both caches evict their oldest cursors when they are full. They are separate so that the many
    used cursors of a long scan cannot evict the open cursors of other scans.
    """

    def __init__(self) -> None:
        self._open = BoundedCache[int](OPEN_CURSORS_MAX)
        self._used = BoundedCache[int](USED_CURSORS_MAX)

    def number_for(self, place: bytes) -> int:
        """Remember a scan position, and return a new cursor number that stands for it.

        The number is random, so that another gateway does not mistake it for one of its own
        cursors.
        """
        number = 1 + secrets.randbelow(CURSOR_MAX)
        self._open.put(number, place)
        return number

    def place_of(self, number: int) -> bytes | None:
        """Return the position of a cursor; None if it is unknown or was evicted."""
        if (place := self._open.pop(number)) is not None:
            self._used.put(number, place)
        return self._used.get(number)


def unknown_cursor() -> RedisError:
    """Return the error for an unknown cursor."""
    return RedisError("ERR invalid cursor: begin this scan again, with cursor 0")
