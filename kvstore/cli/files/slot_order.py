"""Sort the rows of a large file by slot, using a temporary file (an external sort).

A node keeps its rows in slot order. If an import stores one slot after the other, the tables that
RocksDB writes hardly overlap, and it compacts each row once. In any other order it compacts them
repeatedly, which is most of a node's work after a few million rows.

Rows are buffered in one bucket per *range* of slots. When the buffer is full, it is appended to the
file as one *stretch*. Afterwards the ranges are read back in order, each from all stretches. Memory
holds at most about one stretch, even if all rows belong to the same slot.

The file has no name, so it is gone when the process ends, however it ends.
"""

import errno
import os
from array import array
from collections.abc import Iterator
from math import ceil
from pathlib import Path
from tempfile import TemporaryFile, gettempdir
from typing import IO, Final, NamedTuple, Self

from msgspec import Raw
from msgspec.msgpack import Decoder, Encoder

from kvstore.cli.files.rows import Row
from kvstore.cluster.placement.slots import slots_of
from kvstore.system.resources import disk_usage

RANGES: Final = 256
"""Number of slot ranges (buckets) into which rows are sorted.

With ten million rows, one range has about as many rows as a node's write buffer holds.
"""

ROOM_FACTOR: Final = 3
"""Free disk space required for sorting, as a multiple of the size of the rows.

It leaves a margin, because a node may use the same disk.
"""


_encode: Final = Encoder().encode
_decode: Final = Decoder(list[list[Row]]).decode


class Part(NamedTuple):
    """A batch of rows that all belong to one range of slots."""

    rows: list[Row]
    """The rows, in the order in which they were added. `put_many` sorts them by slot."""
    share: float
    """Fraction of all bytes returned so far, including this part."""
    slots_done: int
    """After this part, all rows of the slots below this number were returned."""


class SlotOrder:
    """Sorts rows by slot with a temporary file (an external bucket sort).

    Each bucket holds a range of slots. Rows are added in any order, and returned bucket by bucket.

    Args:
        file: The temporary file. It must be unbuffered, so that the data of a failed write is not
            written later.
        slot_count: The number of slots in the cluster.
    """

    def __init__(self, file: IO[bytes], slot_count: int) -> None:
        self._file = file
        self._slot_count = slot_count
        self._waiting: list[list[Raw]] = [[] for _ in range(RANGES)]
        """Packed rows of each range that are not in the file yet."""
        self._waiting_bytes = 0
        self._ends = array("Q", [0])
        """Where each range of each stretch ends in the file."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def add(self, rows: list[Row]) -> None:
        """Add rows to the in-memory buffer, grouped by slot range.

        Pass a few thousand rows at a time, so that they fit into the CPU cache.
        """
        ranges: list[list[Row]] = [[] for _ in range(RANGES)]
        for row, slot in zip(rows, row_slots(rows, self._slot_count), strict=True):
            ranges[slot * RANGES // self._slot_count].append(row)
        for waiting, part in zip(self._waiting, ranges, strict=True):
            if part:
                packed = _encode(part)
                waiting.append(Raw(packed))
                self._waiting_bytes += len(packed)

    def write(self, least_bytes: int = 1) -> None:
        """Flush the buffered rows to the temporary file, if they total at least ``least_bytes``.

        Raises:
            OSError: The disk is full. No rows are lost: they stay in the buffer.
        """
        if self._waiting_bytes < least_bytes:
            return
        end = self._file.seek(self._ends[-1])
        ends = []
        for waiting in self._waiting:
            packed = _encode(waiting)
            end += len(packed)
            ends.append(end)
            if self._file.write(packed) < len(packed):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self._ends.extend(ends)
        self._waiting = [[] for _ in range(RANGES)]
        self._waiting_bytes = 0

    def parts(self, size_max: int) -> Iterator[Part]:
        """Yield all rows in batches of about ``size_max`` bytes, ordered by slot range.

        The slots are divided into `RANGES` consecutive ranges. Rows within a range are not sorted.
        """
        returned = 0
        total = max(self._ends[-1] + self._waiting_bytes, 1)
        for number in range(RANGES):
            rows: list[Row] = []
            size = 0
            for packed in self._packed(number):
                if size and size + len(packed) > size_max:
                    yield Part(rows, returned / total, self._first_slot(number))
                    rows = []
                    size = 0
                for some in _decode(packed):
                    rows += some
                size += len(packed)
                returned += len(packed)
            yield Part(rows, returned / total, self._first_slot(number + 1))

    def _first_slot(self, number: int) -> int:
        """Return the first slot of range ``number``, with the slots split into `RANGES` ranges.

        If there are fewer slots than ranges, an empty range has the same first slot as the next
        range.
        """
        return ceil(number * self._slot_count / RANGES)

    def _packed(self, number: int) -> Iterator[bytes]:
        """Yield the serialized rows of slot range ``number``, from disk and then from memory."""
        for at in range(number, len(self._ends) - 1, RANGES):
            begin, end = self._ends[at : at + 2]
            self._file.seek(begin)
            yield self._file.read(end - begin)
        yield _encode(self._waiting[number])


def row_slots(rows: list[Row], slot_count: int) -> list[int]:
    """Return the slot of each row."""
    return slots_of([row.put.key for row in rows], slot_count)


def in_slot_order(rows: list[Row], slot_count: int) -> list[Row]:
    """Sort rows by slot; rows of the same slot keep their order."""
    slots = row_slots(rows, slot_count)
    return [rows[index] for index in sorted(range(len(rows)), key=slots.__getitem__)]


def open_slot_order(size_bytes: int, slot_count: int) -> SlotOrder | None:
    """Create a `SlotOrder`, which sorts ``size_bytes`` of input by slot in a temporary file.

    Return None if the disk lacks the space, or if the file cannot be created.
    """
    try:
        _, free_bytes = disk_usage(Path(gettempdir()))
        if free_bytes < ROOM_FACTOR * size_bytes:
            return None
        return SlotOrder(TemporaryFile(buffering=0), slot_count)
    except OSError:
        return None
