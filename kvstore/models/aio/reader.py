"""Reads a file of a revision from any position, in the parts that have these bytes."""

from __future__ import annotations

import io
from bisect import bisect_right
from itertools import accumulate
from typing import TYPE_CHECKING, Any

from kvstore.errors import CorruptValue, ValueReplaced
from kvstore.models.concurrency import AsyncRawFile

if TYPE_CHECKING:
    from kvstore.client import AsyncClient, AsyncValueReader
    from kvstore.models.parts import Part


class AsyncReader(AsyncRawFile):
    """A file of a revision, opened for reading.

    Args:
        client: A client of the cluster.
        parts: The parts of the file.
    """

    def __init__(self, client: AsyncClient, parts: list[Part]) -> None:
        self._client = client
        self._parts = parts
        self._begins = [0, *accumulate(part.size for part in parts)]
        self.size = self._begins[-1]
        self._at = 0
        self._last: tuple[str, AsyncValueReader] | None = None
        """The key that was read last, and its value. It holds only memory."""

    async def readinto(self, buffer: Any, /) -> int:
        """Fill the buffer, or read what is left; returns the number of bytes.

        Raises:
            ValueReplaced: the revision was removed meanwhile.
        """
        if self.closed:
            raise ValueError("this file is closed")
        target, done = memoryview(buffer).cast("B"), 0
        while done < len(target) and self._at < self.size:
            number = bisect_right(self._begins, self._at) - 1
            part, skipped = self._parts[number], self._at - self._begins[number]
            value = await self._value_of(part)
            await value.seek(part.offset + skipped)
            size = await value.readinto(target[done : done + part.size - skipped])
            if not size:
                raise damaged(part)
            done += size
            self._at += size
        return done

    async def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        """Go to a position in the file; returns the position from its beginning."""
        at = offset + {io.SEEK_SET: 0, io.SEEK_CUR: self._at, io.SEEK_END: self.size}[whence]
        if at < 0:
            raise ValueError(f"a negative place in a file: {at}")
        self._at = at
        return at

    def tell(self) -> int:
        """Return the position of the next byte."""
        return self._at

    async def _value_of(self, part: Part) -> AsyncValueReader:
        if self._last is None or self._last[0] != part.key:
            try:
                self._last = part.key, await self._client.open(part.key)
            except FileNotFoundError:
                raise ValueReplaced(
                    f"the key {part.key!r} is gone: was its revision removed while it was read?"
                ) from None
        return self._last[1]


def damaged(part: Part) -> CorruptValue:
    """Make the error for a part that is missing, or has other bytes than were published."""
    return CorruptValue(
        f"the key {part.key!r} does not have the bytes that were published: delete the key if it "
        "exists, and publish the files again"
    )
