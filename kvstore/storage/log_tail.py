"""Finds write-ahead logs that end in zeros after a power cut, and where their readable part ends.

A file system may record the new size of a file before it has written the data. After a power cut
the file then has its size, but from some page on it contains zeros. RocksDB refuses such a log: it
cannot know whether the missing data had been synced. It had not. A sync returns only after the data
is on the disk, so nothing behind the first missing page was acknowledged, and the log is good up to
there.

If a log lost its end, newer logs are dropped as a whole: their batches come after the lost ones,
and were not synced either, because each sync covers all logs.

A log that is damaged in any other way is left as it is, and RocksDB refuses it. `synced_mark`
describes the format.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from kvstore.storage.synced_mark import BLOCK_BYTES, HEADER_BYTES, synced_sizes

if TYPE_CHECKING:
    from pathlib import Path
    from typing import BinaryIO

_WHOLE: Final = 1
_LAST: Final = 4
"""The record types that end a batch. The first and the middle fragments have types 2 and 3."""

_CHECKSUM_OFFSET: Final = 0xA282EAD8
_CRC32C_POLYNOMIAL: Final = 0x82F63B78


def torn_logs(path: Path) -> dict[str, int]:
    """Find the write-ahead logs in ``path`` that must be truncated after a power cut.

    A power cut can leave zeros at the end of a log, in place of writes that were not synced yet.
    That log must be cut after its last complete batch, and all newer logs must be emptied.

    If that would remove writes that were synced, the damage has another cause. Then no log is
    returned, so that the damage is reported when the store is opened.

    Returns:
        The new length of each log to truncate, by file name.
    """
    synced = synced_sizes(path)
    kept: dict[str, int] = {}
    is_torn = False
    for log in sorted(path.glob("*.log")):
        if is_torn:
            if synced.get(log.name):
                return {}  # synced after the damage: this was not a power cut
            kept[log.name] = 0
            continue
        length = _readable_bytes(log)
        if length is not None:
            if length < synced.get(log.name, 0):
                return {}
            kept[log.name] = length
            is_torn = True
    return kept


def _readable_bytes(log: Path) -> int | None:
    """Return the length to which a write-ahead log that ends in zeros should be truncated.

    That is the offset after its last complete batch. Return None if the log needs no truncation, or
    has a malformed record header before the zeros.
    """
    size = log.stat().st_size
    with log.open("rb") as file:
        zeros_at = _zeros_begin(file, size)
        if zeros_at == size:
            return None
        complete = 0
        for begin in range(0, size, BLOCK_BYTES):
            file.seek(begin)
            block = file.read(BLOCK_BYTES)
            at = 0
            while at + HEADER_BYTES <= len(block):
                end = at + HEADER_BYTES + int.from_bytes(block[at + 4 : at + 6], "little")
                kind = block[at + 6]
                if end > len(block) or not _WHOLE <= kind <= _LAST:
                    header_reaches_zeros = begin + at + HEADER_BYTES > zeros_at
                    return complete if header_reaches_zeros else None
                if begin + end > zeros_at and not _is_intact(block[at:end]):
                    return complete
                at = end
                if kind in (_WHOLE, _LAST):
                    complete = begin + at
        return complete if complete < size else None


def _zeros_begin(file: BinaryIO, size: int) -> int:
    """Return the offset at which the file's trailing zero bytes begin."""
    while size:
        begin = max(0, size - BLOCK_BYTES)
        file.seek(begin)
        rest = len(file.read(size - begin).rstrip(b"\0"))
        if rest:
            return begin + rest
        size = begin
    return 0


def _is_intact(record: bytes) -> bool:
    """Whether a log record's checksum is valid: RocksDB's masked CRC-32C of type and data."""
    crc = 0xFFFFFFFF
    for byte in record[HEADER_BYTES - 1 :]:
        crc = _CRC_TABLE[(crc ^ byte) & 0xFF] ^ (crc >> 8)
    crc ^= 0xFFFFFFFF
    masked = ((crc >> 15 | crc << 17) + _CHECKSUM_OFFSET) & 0xFFFFFFFF
    return masked == int.from_bytes(record[:4], "little")


def _crc_table() -> tuple[int, ...]:
    table = []
    for byte in range(256):
        crc = byte
        for _ in range(8):
            crc = (crc >> 1) ^ _CRC32C_POLYNOMIAL if crc & 1 else crc >> 1
        table.append(crc)
    return tuple(table)


_CRC_TABLE: Final = _crc_table()
