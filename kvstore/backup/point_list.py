"""A sorted list of points, whose memory does not grow with their number.

A folder gains three million points a year, and only a bucket lists them in order. So they are
sorted externally: in runs that fit into memory, which are then merged. Each point is a record of
fixed size whose bytes sort like the point. Long lists keep their records in a temporary file.
"""

import heapq
import tempfile
import threading
import weakref
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, groupby, islice
from struct import Struct
from typing import IO, Final, overload

from kvstore.backup.formats.deltas import Point

RUN_POINTS: Final = 8_192
"""This many points are sorted in memory, and a list of fewer needs no file."""

READ_POINTS: Final = 64
"""A merge holds this many points of each run."""

_RECORD: Final = Struct(">QQ8s8s???")


class PointList(Sequence[Point]):
    """A read-only, sorted list of distinct points. A slice is a view. This is thread-safe."""

    def __init__(self, records: _Records, places: range) -> None:
        self._records = records
        self._places = places

    @classmethod
    def of(cls, points: Iterable[Point]) -> PointList:
        """Sort points, and drop duplicates."""
        unsorted = map(_packed, points)
        in_runs = _Records()
        runs = []
        while run := sorted(islice(unsorted, RUN_POINTS)):
            runs.append(in_runs.read(in_runs.extend(run)))
        records = _Records()
        return cls(records, records.extend(record for record, _ in groupby(heapq.merge(*runs))))

    def __len__(self) -> int:
        return len(self._places)

    @overload
    def __getitem__(self, index: int) -> Point: ...
    @overload
    def __getitem__(self, index: slice) -> PointList: ...
    def __getitem__(self, index: int | slice) -> Point | PointList:
        if isinstance(index, slice):
            assert index.step is None
            return PointList(self._records, self._places[index])
        place = self._places[index]
        (record,) = self._records.read(range(place, place + 1))
        return _unpacked(record)

    def __iter__(self) -> Iterator[Point]:
        return map(_unpacked, self._records.read(self._places))

    def __reversed__(self) -> Iterator[Point]:
        for end in range(len(self), 0, -READ_POINTS):
            yield from reversed([*self[max(end - READ_POINTS, 0) : end]])

    def __contains__(self, point: object) -> bool:
        return isinstance(point, Point) and point in [*self.numbered(point.number)]

    def before(self, number: int) -> PointList:
        """Return the points with a lower number."""
        return self[: bisect_left(self, number, key=lambda point: point.number)]

    def since(self, number: int) -> PointList:
        """Return the points with this number or a higher one."""
        return self[len(self.before(number)) :]

    def numbered(self, number: int) -> PointList:
        """Return the points with this number. After a lost lock, there can be several."""
        return self.since(number).before(number + 1)


class _Records:
    """An array of records that only grows, in blocks of `RUN_POINTS`.

    Full blocks go to a temporary file. Without one, or on a full disk, they stay in memory, because
    a backup must still be able to start, prune and be restored.
    """

    def __init__(self) -> None:
        self._blocks: list[bytearray | None] = [bytearray()]
        """None stands for a block in the file."""
        self._count = 0
        self._file: IO[bytes] | None = None
        self._lock = threading.Lock()

    def extend(self, records: Iterable[bytes]) -> range:
        """Add records, and return their places."""
        start = self._count
        rest = iter(records)
        while added := [*islice(rest, RUN_POINTS - self._count % RUN_POINTS)]:
            block = self._blocks[-1]
            assert block is not None
            block += b"".join(added)
            self._count += len(added)
            if self._count % RUN_POINTS == 0:
                self._move_to_file(block)
                self._blocks.append(bytearray())
        return range(start, self._count)

    def read(self, places: range) -> Iterator[bytes]:
        """Yield the records in a range of places."""
        return chain.from_iterable(self._read_batches(places))

    def _read_batches(self, places: range) -> Iterator[list[bytes]]:
        size = _RECORD.size
        while places:
            number, start = divmod(places.start, RUN_POINTS)
            count = min(len(places), READ_POINTS, RUN_POINTS - start)
            if (block := self._blocks[number]) is not None:
                content = bytes(block[start * size : (start + count) * size])
            else:
                assert self._file is not None
                with self._lock:
                    self._file.seek(places.start * size)
                    content = self._file.read(count * size)
            yield [content[at : at + size] for at in range(0, len(content), size)]
            places = places[count:]

    def _move_to_file(self, last_block: bytearray) -> None:
        with suppress(OSError):
            if self._file is None:
                self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
                weakref.finalize(self, self._file.close)
            self._file.seek((len(self._blocks) - 1) * len(last_block))
            if self._file.write(last_block) == len(last_block):
                self._blocks[-1] = None


def _packed(point: Point) -> bytes:
    number, taken_ms, own_id, parent, *flags = point
    return _RECORD.pack(number, taken_ms, bytes.fromhex(own_id), bytes.fromhex(parent), *flags)


def _unpacked(record: bytes) -> Point:
    number, taken_ms, own_id, parent, *flags = _RECORD.unpack(record)
    return Point(number, taken_ms, own_id.hex(), parent.hex(), *flags)
