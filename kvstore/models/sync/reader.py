# Generated from kvstore/models/aio/reader.py by scripts/generate_sync_client.py.
"""Random access to a file of a revision. Only the parts that are read get fetched."""

import hashlib
import io
from bisect import bisect_right
from itertools import accumulate
from typing import Any

from kvstore.client import Client
from kvstore.errors import CorruptValue, ValueReplaced
from kvstore.models.concurrency import RawFile
from kvstore.models.parts import Part


class Reader(RawFile):
    """A file of a model revision in the store, opened for reading.

    The file is stored in parts (chunks). Each part is fetched whole and verified.

    Args:
        client: A client of the cluster.
        parts: The parts of the file.
    """

    def __init__(self, client: Client, parts: list[Part]) -> None:
        self._client = client
        self._parts = parts
        self._begins = [0, *accumulate(part.size for part in parts)]
        self.size = self._begins[-1]
        self._at = 0
        self._last: tuple[Part, memoryview] | None = None
        """The part that was read last, and its bytes."""

    def readinto(self, buffer: Any, /) -> int:
        """Read until the buffer is full or the file ends; return the number of bytes read.

        Raises:
            ValueReplaced: the revision was removed meanwhile.
            CorruptValue: a part has other bytes than were published.
        """
        if self.closed:
            raise ValueError("this file is closed")
        target = memoryview(buffer).cast("B")
        done = 0
        while done < len(target) and self._at < self.size:
            number = bisect_right(self._begins, self._at) - 1
            part = self._parts[number]
            skipped = self._at - self._begins[number]
            size = min(len(target) - done, part.size - skipped)
            target[done : done + size] = (self._bytes_of(part))[skipped : skipped + size]
            done += size
            self._at += size
        return done

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        """Move the read position, and return its new offset from the start of the file."""
        at = offset + {io.SEEK_SET: 0, io.SEEK_CUR: self._at, io.SEEK_END: self.size}[whence]
        if at < 0:
            raise ValueError(f"negative seek position: {at}")
        self._at = at
        return at

    def tell(self) -> int:
        """Return the position of the next byte."""
        return self._at

    def _bytes_of(self, part: Part) -> memoryview:
        if self._last is not None:
            last_part, content = self._last
            if last_part == part:
                return content
        try:
            with self._client.open(part.key) as value:
                value.seek(part.offset)
                data = value.read(part.size)
        except FileNotFoundError:
            raise ValueReplaced(
                f"the key {part.key!r} is gone: was its revision removed while it was being read?"
            ) from None
        check_part(part, data)
        content = memoryview(data)
        self._last = part, content
        return content


def check_part(part: Part, data: bytes) -> None:
    """Raise `CorruptValue` unless ``data`` has the part's size and, if known, its SHA-256."""
    if len(data) != part.size or part.sha256 not in ("", hashlib.sha256(data).hexdigest()):
        raise damaged(part)


def damaged(part: Part) -> CorruptValue:
    """Return the error for a part (chunk) of a model file that is missing or corrupt."""
    return CorruptValue(
        f"the key {part.key!r} does not have the bytes that were published: delete the key if it "
        "exists, and publish the files again"
    )
