"""Lists the files of a RocksDB table, and chooses the key ranges in which they are compacted."""

import re
from itertools import groupby
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.storage.disk_space import MIB

if TYPE_CHECKING:
    import rocksdict

TINY_FILE_BYTES: Final = 65_536
TINY_FILES_MIN: Final = 12
TINY_FILES_MAX: Final = 128
"""Limits on the number of adjacent tiny files that are merged in one step."""

_FILE_NUMBER: Final = re.compile(r"^ ([0-9]+):", re.MULTILINE)
_RAW_BYTES: Final = re.compile(r"raw (?:key|value) size=([0-9]+)")


class TableFile(NamedTuple):
    """One ``*.sst`` file. The files of a level do not overlap, except in level 0."""

    level: int
    first: bytes
    last: bytes
    size_bytes: int


class KeyRange(NamedTuple):
    """A range that includes both its bounds. None means no bound."""

    first: bytes | None = None
    last: bytes | None = None


class Level(NamedTuple):
    """The totals of one level of a table. The size is rounded to MiB."""

    files: int
    size_bytes: int


def figure(table: rocksdict.Rdict, name: str) -> int:
    """Return a numeric property of a table."""
    return table.property_int_value(f"rocksdb.{name}") or 0


def compressed_share(table: rocksdict.Rdict) -> float:
    """Return the size of a table's files as a share of their keys and values; 1 if unknown."""
    properties = table.property_value("rocksdb.aggregated-table-properties") or ""
    raw_bytes = sum(map(int, _RAW_BYTES.findall(properties)))
    return min(figure(table, "live-sst-files-size") / raw_bytes, 1.0) if raw_bytes else 1.0


def levels(table: rocksdict.Rdict) -> list[Level]:
    """Return the totals of each level, from level 0 on. This is much cheaper than `list_files`."""
    lines = (table.property_value("rocksdb.levelstats") or "").splitlines()[2:]
    return [Level(int(files), int(size) * MIB) for _, files, size in map(str.split, lines)]


def next_merge_bytes(table: rocksdict.Rdict) -> int:
    """Return the size of level 0, plus that of the level into which RocksDB compacts it."""
    found = levels(table)
    return found[0].size_bytes + found[figure(table, "base-level")].size_bytes


def list_files(table: rocksdict.Rdict) -> list[TableFile]:
    """Return the files of a table below level 0, sorted by level and key."""
    # `live_files` lists the files of all tables, and does not say to which table each belongs.
    numbers = _FILE_NUMBER.findall(table.property_value("rocksdb.sstables") or "")
    names = {f"/{number:0>6}.sst" for number in numbers}
    return sorted(
        TableFile(file["level"], file["start_key"], file["end_key"], file["size"])
        for file in table.live_files()
        if file["name"] in names and file["level"]
    )


def split_keys(files: list[TableFile], step_bytes: int) -> list[KeyRange]:
    """Divide all keys into ranges that each have up to ``step_bytes`` in the deepest level."""
    ranges = []
    first = None
    last = b""
    size = 0
    for file in files:
        if file.level != files[-1].level:
            continue
        if size and size + file.size_bytes > step_bytes:
            ranges.append(KeyRange(first, last))
            first = last + b"\0"
            size = 0
        size += file.size_bytes
        last = file.last
    return [*ranges, KeyRange(first, None)]


def tiny_file_ranges(files: list[TableFile]) -> list[KeyRange]:
    """Return the ranges that have many adjacent tiny files."""
    ranges = []
    # Files of records end where the first byte changes (`rocksdb_defaults`), even tiny ones.
    for (_, _, is_tiny), group in groupby(
        files, lambda file: (file.level, file.last[:1], file.size_bytes < TINY_FILE_BYTES)
    ):
        adjacent = list(group) if is_tiny else []
        for at in range(0, len(adjacent) - TINY_FILES_MIN + 1, TINY_FILES_MAX):
            merged = adjacent[at : at + TINY_FILES_MAX]
            ranges.append(KeyRange(merged[0].first, merged[-1].last))
    return ranges
