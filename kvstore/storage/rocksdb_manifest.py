"""Reads from RocksDB's MANIFEST which write-ahead logs a store still needs.

RocksDB itself reveals that only for an open store. But opening a store for writing deletes the
files that its MANIFEST does not list, and `rocksdict` writes a file even to open one for reading.
This module writes nothing, so it works on a disk that is full or read-only.

Each record of a MANIFEST is an *edit*: a series of fields, each a tag and a value, in varints. An
edit begins with the counters that are read here. The lists of table files after them are skipped.
The source is ``VersionEdit::EncodeTo`` in RocksDB's ``db/version_edit.cc``.
"""

import io
import re
from collections.abc import Iterator
from enum import IntEnum
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.storage.log_format import content_of, records
from kvstore.system.paths import exists

MANIFEST_NAME: Final = re.compile(r"MANIFEST-([0-9]+)")


class _Counter(IntEnum):
    """The tags of the fields whose value is a number."""

    LOG = 2
    NEXT_FILE = 3
    LAST_SEQUENCE = 4
    PREVIOUS_LOG = 9
    OLDEST_LOG = 10
    TABLE = 200
    HIGHEST_TABLE = 203


_COUNTER_TAGS: Final = frozenset(_Counter)
_TEXT_TAGS: Final = (1, 8_193)
"""The comparator's name and the store's id, which come before the counters."""


class Manifest(NamedTuple):
    """The counters of a MANIFEST, after its last complete edit."""

    file: Path
    oldest_log: int
    """The writes of all logs with lower numbers are in table files."""
    unflushed_log: int
    """No write of this log, or of a later one, is in a table file."""
    next_file: int
    """Files with this number or a higher one were created after the last edit."""
    last_sequence: int
    """RocksDB's sequence number of the newest write in a table file."""
    table_count: int
    """The number of tables (column families)."""


def current_manifest(path: Path) -> Path | None:
    """Return the MANIFEST that the file `CURRENT` names, or None if either file is unusable."""
    try:
        text = (path / "CURRENT").read_text("ascii", "replace")
    except FileNotFoundError:
        return None
    name, newline, _ = text.partition("\n")
    is_usable = newline and MANIFEST_NAME.fullmatch(name) and exists(path / name)
    return path / name if is_usable else None


def read_manifest(file: Path) -> Manifest:
    """Read a MANIFEST up to its first incomplete edit, as RocksDB does."""
    highest: dict[int, int] = dict.fromkeys(_Counter, 0)
    for edit in records(file):
        for tag, value in _counters(io.BytesIO(content_of(edit))):
            highest[tag] = max(highest[tag], value)
    return Manifest(
        file,
        oldest_log=highest[_Counter.OLDEST_LOG],
        unflushed_log=highest[_Counter.LOG],
        next_file=highest[_Counter.NEXT_FILE],
        last_sequence=highest[_Counter.LAST_SEQUENCE],
        table_count=highest[_Counter.TABLE] + 1,
    )


def _counters(edit: io.BytesIO) -> Iterator[tuple[int, int]]:
    """Yield the tag and the value of each counter at the beginning of an edit."""
    while (tag := _read_varint(edit)) in _COUNTER_TAGS or tag in _TEXT_TAGS:
        value = _read_varint(edit)
        if tag in _TEXT_TAGS:
            edit.read(value)
        else:
            yield tag, value


def _read_varint(stream: io.BytesIO) -> int:
    """Read a number of up to 63 bits; return 0 at the end of the stream."""
    value = 0
    for shift in range(0, 63, 7):
        byte = int.from_bytes(stream.read(1))
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            break
    return value
