"""Finds write-ahead logs that end in zeros after a power cut, and where their readable part ends.

A file system may record the new size of a file before it has written the data. After a power cut
the file then has its size, but from some page on it contains zeros. RocksDB refuses such a log: it
cannot know whether the missing data had been synced. It had not. A sync returns only after the data
is on the disk, so nothing behind the first missing page was acknowledged, and the log is good up to
there.

If a log lost its end, newer logs are dropped as a whole: their batches come after the lost ones,
and were not synced either, because each sync covers all logs.

A log that is damaged in any other way is left as it is, and RocksDB refuses it.
"""

from pathlib import Path
from typing import BinaryIO

from kvstore.storage.log_format import (
    BLOCK_BYTES,
    HEADER_BYTES,
    ends_record,
    fragments,
    is_intact,
    skip_padding,
)


def torn_logs(logs: list[Path], synced: dict[str, int]) -> dict[str, int]:
    """Find the write-ahead logs that must be truncated after a power cut.

    A power cut can leave zeros at the end of a log, in place of writes that were not synced yet.
    That log must be cut after its last complete batch, and all newer logs must be emptied.

    If that would remove writes that were synced, the damage has another cause. Then no log is
    returned, so that the damage is reported when the store is opened.

    Args:
        logs: The logs of a store, oldest first.
        synced: How many bytes of each log are known to have been synced, by file name.

    Returns:
        The new length of each log to truncate, by file name.
    """
    kept: dict[str, int] = {}
    is_torn = False
    for log in logs:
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
    end = 0
    for fragment, end in fragments(log):
        if end > zeros_at and not is_intact(fragment):
            return complete
        if ends_record(fragment):
            complete = end
    header_reaches_zeros = skip_padding(end) + HEADER_BYTES > zeros_at
    return complete if header_reaches_zeros and complete < size else None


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
