"""Reads RocksDB's log format, which its write-ahead logs and its MANIFEST share.

A file consists of blocks of 32 KiB. A *record*, such as one write batch, is stored as one or more
*fragments*, which never cross a block. A fragment begins with a header of seven bytes: checksum,
length and type. If fewer than seven bytes of a block are left, they are padding. The source is
RocksDB's ``db/log_format.h``. Recycled and compressed logs are not used.

RocksDB verifies the checksums when it opens a store. In Python that is slow, so `fragments` checks
only lengths and types, by which RocksDB finds the end of a file.
"""

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final

BLOCK_BYTES: Final = 32_768
HEADER_BYTES: Final = 7

_TYPE_OFFSET: Final = 6
_WHOLE: Final = 1
_FIRST: Final = 2
_LAST: Final = 4
"""Types of fragments. Those between the first and the last of a record have type 3."""

_CHECKSUM_OFFSET: Final = 0xA282EAD8
_CRC32C_POLYNOMIAL: Final = 0x82F63B78

LOG_NAME: Final = re.compile(r"([0-9]+)\.log")


def numbered_files(path: Path, pattern: re.Pattern[str]) -> dict[int, Path]:
    """Return the files of a store whose names match ``pattern``, by file number, oldest first."""
    matches = (pattern.fullmatch(file.name) for file in path.iterdir())
    return dict(sorted((int(match[1]), path / match[0]) for match in matches if match))


def fragments(log: Path) -> Iterator[tuple[bytes, int]]:
    """Yield each fragment, with its header, and the offset at which it ends.

    The iteration stops at the first fragment that is incomplete or has an invalid header.
    """
    with log.open("rb") as file:
        begin = 0
        while block := file.read(BLOCK_BYTES):
            at = 0
            size = len(block)
            while at + HEADER_BYTES <= size:
                end = at + HEADER_BYTES + (block[at + 4] | block[at + 5] << 8)
                if end > size or not _WHOLE <= block[at + _TYPE_OFFSET] <= _LAST:
                    return
                yield block[at:end], begin + end
                at = end
            begin += BLOCK_BYTES


def records(log: Path) -> Iterator[list[bytes]]:
    """Yield the fragments of each complete record."""
    record: list[bytes] = []
    for fragment, _ in fragments(log):
        if fragment[_TYPE_OFFSET] in (_WHOLE, _FIRST):
            record = []
        record.append(fragment)
        if ends_record(fragment):
            yield record


def content_of(record: list[bytes]) -> bytes:
    """Join the fragments of a record, without their headers."""
    return b"".join([fragment[HEADER_BYTES:] for fragment in record])


def ends_record(fragment: bytes) -> bool:
    """Return whether a fragment is the last one of its record."""
    return fragment[_TYPE_OFFSET] in (_WHOLE, _LAST)


def skip_padding(end: int) -> int:
    """Return the offset of the next header, given the offset at which a fragment ends.

    >>> skip_padding(100), skip_padding(BLOCK_BYTES - 3)
    (100, 32768)
    """
    left = -end % BLOCK_BYTES
    return end + left if left < HEADER_BYTES else end


def is_intact(fragment: bytes) -> bool:
    """Return whether a fragment's checksum is valid: the masked CRC-32C of its type and data."""
    table = _crc_table()
    crc = 0xFFFFFFFF
    for byte in fragment[_TYPE_OFFSET:]:
        crc = table[(crc ^ byte) & 0xFF] ^ (crc >> 8)
    crc ^= 0xFFFFFFFF
    masked = ((crc >> 15 | crc << 17) + _CHECKSUM_OFFSET) & 0xFFFFFFFF
    return masked == int.from_bytes(fragment[:4], "little")


@cache
def _crc_table() -> tuple[int, ...]:
    table = []
    for byte in range(256):
        crc = byte
        for _ in range(8):
            crc = (crc >> 1) ^ _CRC32C_POLYNOMIAL if crc & 1 else crc >> 1
        table.append(crc)
    return tuple(table)
