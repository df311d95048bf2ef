"""Records how far the write-ahead logs were synced, so that a truncated log is detected.

After a crash the last record of a log may be incomplete, and RocksDB takes that as normal: it drops
whatever it cannot read at the end of a file. It cannot know whether the dropped part had been
synced, and so acknowledged. A file that lost its end, or one flipped bit in a length near the end,
looks like an interrupted write. Seen in runs: a flipped length in the last 32 KiB silently lost up
to 25 synced batches, a flipped record type at the front lost a whole log, and shortening the older
one of two logs left a gap.

So the sizes that the logs had at the beginning of a sync are written into a small file beside them,
fifty times a second while there are writes (`kvstore.storage.group_commit`). When the store is
opened, each log must have at least this size, and nothing within it may look like an interrupted
write. Otherwise the disk counts as lost (rule 12). The file itself is not synced. After a kill or a
power cut it may have older sizes, which promise less, never more.

The logs have RocksDB's format: blocks of 32 KiB with records that never cross a block. A record
begins with a header of seven bytes (checksum, length, type). RocksDB verifies the checksums. Only
lengths and types, by which it finds the end, are checked here (0.2 s for a log of 128 MiB).
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from zlib import crc32

from kvstore.system import OPEN_FLAGS, flush_drive, sync_file, write_beginning

if TYPE_CHECKING:
    from pathlib import Path

MARK_NAME: Final = "SYNCED"

_MARK_BYTES_MAX: Final = 4_096
BLOCK_BYTES: Final = 32_768
HEADER_BYTES: Final = 7
_RECORD_TYPES: Final = (1, 2, 3, 4)
"""Log record types: whole, first, middle, last. Recycled and compressed logs are not used."""


class SyncedMark:
    """The `SYNCED` file, which records how many bytes of each write-ahead log are durable.

    Args:
        path: The store's directory.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor = os.open(path / MARK_NAME, os.O_CREAT | os.O_RDWR | OPEN_FLAGS, 0o600)
        self._sizes: dict[str, int] = {}
        """The last result of `sizes`."""

    def sizes(self) -> dict[str, int]:
        """Return the current size of each write-ahead log, by file name.

        An fsync that starts after this call makes at least this many bytes of each log durable.
        """
        # Usually only the newest log has grown, so one `stat` is enough. Listing the directory is
        # the fallback, because it takes the GIL from the event loop many times.
        if self._sizes:
            newest = max(self._sizes)
            with suppress(OSError):
                size = os.stat(f"{self._path}/{newest}").st_size
                if size > self._sizes[newest]:
                    self._sizes[newest] = size
                    return self._sizes
        self._sizes = {}
        with suppress(OSError), os.scandir(self._path) as entries:  # too many open files, perhaps
            for entry in entries:
                if entry.name.endswith(".log"):
                    with suppress(FileNotFoundError):
                        self._sizes[entry.name] = entry.stat().st_size
        return self._sizes

    def write(self, sizes: dict[str, int]) -> None:
        """Record the log sizes that a successful sync covered.

        If `sizes` is empty or the disk is full, the previous sizes stay, which are still a valid
        lower bound.
        """
        text = " ".join([f"{name}:{size}" for name, size in sorted(sizes.items())]).encode()
        line = b"%08x %b\n" % (crc32(text), text)
        if sizes and len(line) <= _MARK_BYTES_MAX and self._descriptor >= 0:
            with suppress(OSError):
                write_beginning(self._descriptor, line)

    def flush_drive(self) -> None:
        """Flush the drive's write cache, which RocksDB does not do on macOS."""
        flush_drive(self._descriptor)

    def close(self) -> None:
        """Sync and close the `SYNCED` file, if it is still open."""
        if self._descriptor >= 0:
            with suppress(OSError):
                sync_file(self._descriptor)
            os.close(self._descriptor)
            self._descriptor = -1


def synced_sizes(path: Path) -> dict[str, int]:
    """Return how many bytes of each write-ahead log in ``path`` were synced, by file name.

    The sizes come from the `SYNCED` file. The result is empty if that file is missing or damaged.
    """
    try:
        line = (path / MARK_NAME).read_bytes().partition(b"\n")[0].decode()
        checksum, _, text = line.partition(" ")
        if int(checksum, 16) != crc32(text.encode()):
            return {}
        pairs = (part.rpartition(":") for part in text.split())
        return {name: int(size) for name, _, size in pairs}
    except (OSError, ValueError):
        return {}


def shortfall(path: Path) -> str:
    """Describe the synced data that the write-ahead logs have lost; empty if they lost none.

    Call this before RocksDB opens the store, because that replaces the logs.
    """
    for name, synced in synced_sizes(path).items():
        log = path / name
        if not log.exists():
            continue  # flushed into tables, and removed
        size = log.stat().st_size
        if size < synced:
            return f"{name} has {size} bytes, of which {synced} were synced"
        if synced and not _is_readable(log, synced):
            return f"{name} is damaged within the {synced} bytes that were synced"
    return ""


def _is_readable(log: Path, synced: int) -> bool:
    """Return whether RocksDB can read all of the first ``synced`` bytes of a write-ahead log.

    The result is False if a malformed record starts within these bytes. RocksDB could mistake that
    record for the end of the log, and silently drop everything after it.
    """
    with log.open("rb") as file:
        for begin in range(0, synced, BLOCK_BYTES):
            block = file.read(BLOCK_BYTES)
            at = 0
            size = len(block)
            while at + HEADER_BYTES <= size:
                end = at + HEADER_BYTES + (block[at + 4] | block[at + 5] << 8)
                # The record overruns its block, or has an unexpected type.
                if end > size or block[at + 6] not in _RECORD_TYPES:
                    break
                at = end
            rest = size - at
            is_padding = size == BLOCK_BYTES and rest < HEADER_BYTES
            if rest and not is_padding and begin + at < synced:
                return False
    return True
