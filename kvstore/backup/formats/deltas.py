"""Format 3: a chain of *deltas*, each with the changes between two snapshots (*points*).

Some points also have a *base*: a backup of format 2, whose metadata names the point. The name of a
delta says all that is needed to choose a point, so a listing is enough to plan a restore.

The *marker* identifies such a folder.
"""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final, NamedTuple

import msgspec

from kvstore.backup.folders.names import CHANGES, DELTA_NAME, MARKER
from kvstore.backup.folders.protocol import BackupFolder, read_ahead
from kvstore.backup.formats.encoding import DECODING_ERRORS, compress, decompress, reading
from kvstore.errors import CorruptValue, SetupError

CONTINUOUS_FORMAT: Final = 3
NO_PARENT: Final = "0" * 16

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_CENTURY_S: Final = [datetime(year, 1, 1, tzinfo=UTC).timestamp() for year in (2000, 2100)]


class Point(NamedTuple):
    """A snapshot that a delta leads to. Numbers give the order, because clocks can be wrong."""

    number: int
    taken_ms: int
    id: str
    parent: str
    """The id of the previous point, or `NO_PARENT` at the start of a chain."""
    follows_gap: bool = False
    """Whether the backup has missed rounds since the parent."""
    awaits_base: bool = False
    """Whether the chain had no complete base yet. If not, a missing base is damage."""
    has_values: bool = False
    """Whether the delta refers to files of large values, so that pruning must read it."""

    @property
    def name(self) -> str:
        """The name of the delta's file."""
        flags = "-g" * self.follows_gap + "-u" * self.awaits_base + "-v" * self.has_values
        return f"{CHANGES}{self.number:010}-{self.taken_ms}-{self.id}-{self.parent}{flags}"

    @property
    def taken_at(self) -> datetime:
        """When the snapshot was complete, by the clock of the node that coordinated it."""
        return _EPOCH + timedelta(milliseconds=self.taken_ms)

    def __str__(self) -> str:
        return f"point {self.number} ({time_text(self.taken_at)})"


def point_of(name: str) -> Point | None:
    """Parse the name of a delta; return None for any other name."""
    found = DELTA_NAME.fullmatch(name)
    if found is None:
        return None
    number, taken_ms, own_id, parent, *flags = found.groups()
    return Point(int(number), int(taken_ms), own_id, parent, *map(bool, flags))


def time_text(time: datetime) -> str:
    """Format a time so that ``--at`` accepts it."""
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def unix_time_advice(number: float) -> str:
    """If a number can be a Unix time of this century, say how to write it; otherwise return "".

    >>> unix_time_advice(1_798_639_500)
    'If this is a Unix time, write it as 2026-12-30T14:05:00.000Z'
    >>> unix_time_advice(1_798_639_500_000) == _, unix_time_advice(4_711)
    (True, '')
    """
    for per_second in (1, 10**3, 10**6, 10**9):
        if _CENTURY_S[0] * per_second <= number < _CENTURY_S[1] * per_second:
            time = _EPOCH + timedelta(seconds=number / per_second)
            return f"If this is a Unix time, write it as {time_text(time)}"
    return ""


class Tail(msgspec.Struct, frozen=True, array_like=True):
    """Bytes that were appended to a large value.

    The value consists of the file ``head``, the earlier tails of that file up to ``offset``, and
    ``content``. ``checksum`` is the CRC-32 of all that.
    """

    head: str
    offset: int
    content: bytes
    checksum: int


class Delta(msgspec.Struct, frozen=True, omit_defaults=True):
    """The changes since the parent point."""

    rows: dict[int, dict[bytes, bytes]] = {}
    """The new records by slot and key. An empty record is a deletion."""
    whole_slots: list[int] = []
    """The slots that have only the records in `rows`."""
    values: dict[str, bytes] = {}
    """The `PartSums` of the large values in `rows` that have a file, by its name."""
    tails: dict[str, Tail] = {}
    """The other large values in `rows`, by the name that their file would have."""


_decode_delta = msgspec.msgpack.Decoder(tuple[str, Delta]).decode


def encode_delta(point: Point, delta: Delta) -> bytes:
    """Return the content of a delta's file."""
    return compress(msgspec.msgpack.encode((point.name, delta)))


def read_delta(folder: BackupFolder, point: Point) -> Delta:
    """Read and verify a delta.

    Raises:
        CorruptValue: the file is damaged or missing.
    """
    return _decoded(point, _content(folder, point))


def read_deltas(folder: BackupFolder, points: Sequence[Point]) -> Iterator[Delta]:
    """Like `read_delta` for each point. Files that are read ahead stay compressed until needed."""
    return map(_decoded, points, read_ahead(folder, partial(_content, folder), points))


def _content(folder: BackupFolder, point: Point) -> bytes:
    with reading(point.name):
        return folder.read(point.name)


def _decoded(point: Point, content: bytes) -> Delta:
    with reading(point.name):
        written_as, delta = _decode_delta(decompress(content))
    if written_as != point.name:
        raise CorruptValue(f"the file {point.name} of the backup is not the one that was written")
    return delta


class Marker(msgspec.Struct, frozen=True):
    """The content of the file `MARKER`, which is the only file that is ever changed."""

    format: int = CONTINUOUS_FORMAT
    cluster_id: str = ""
    first_point: int = 0
    """Earlier points have expired, and any of their files may be gone."""


def write_marker(folder: BackupFolder, marker: Marker) -> None:
    """Write the marker, and make it durable."""
    folder.write(MARKER, [msgspec.json.encode(marker)])
    folder.settle()


def read_marker(folder: BackupFolder) -> Marker | None:
    """Return the marker, or None if it is missing or damaged. No point depends on it.

    Raises:
        SetupError: the folder has a newer format.
    """
    if MARKER not in folder.names():
        return None
    try:
        marker = msgspec.json.decode(folder.read(MARKER), type=Marker)
    except DECODING_ERRORS:
        return None
    if marker.format > CONTINUOUS_FORMAT:
        raise SetupError(f"{folder} was written by a newer release: use that release")
    return marker
