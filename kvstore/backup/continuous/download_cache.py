"""Keeps downloaded indexes and pieces in temporary files, while the bases of a bucket are checked.

Consecutive bases share most of these files, and each base is read three times: alone, and for the
comparisons with the previous base and the next. Each base begins a *generation* of the cache. A
file that is not read during a whole generation is dropped.
"""

import shutil
import tempfile
import threading
from contextlib import suppress
from typing import IO, Any, cast

from kvstore.backup.folders.names import INDEXES, PIECES
from kvstore.backup.folders.protocol import BackupFolder


class DownloadCache:
    """A cache in front of a folder. It uses at most half of the free space. This is thread-safe."""

    def __init__(self, folder: BackupFolder) -> None:
        self._source = folder
        self._lock = threading.Lock()
        self._current = _Generation(room_bytes=0)
        self._previous = _Generation(room_bytes=0)

    @property
    def folder(self) -> BackupFolder:
        """The folder to read from. It uses the cache only if downloads may cost money."""
        return cast("BackupFolder", self) if self._source.reads_are_billed else self._source

    def __getattr__(self, name: str) -> Any:
        return getattr(self._source, name)

    def read(self, name: str) -> bytes:
        """Return the content of a file."""
        if not name.startswith((INDEXES, PIECES)):
            return self._source.read(name)
        with self._lock:
            content = self._current.get(name) or self._previous.get(name)
        content = content or self._source.read(name)
        with self._lock:
            self._current.add(name, content)
        return content

    def begin_generation(self) -> None:
        """Drop the files that were not read since the previous call."""
        with self._lock:
            self._previous.close()
            self._previous = self._current
            room_bytes = 0
            with suppress(OSError):
                room_bytes = shutil.disk_usage(tempfile.gettempdir()).free // 4
            self._current = _Generation(room_bytes)

    def close(self) -> None:
        """Delete the temporary files."""
        with self._lock:
            self._previous.close()
            self._current.close()


class _Generation:
    """Contents by name, in one temporary file. Those that do not fit are left out."""

    def __init__(self, room_bytes: int) -> None:
        self._room_bytes = room_bytes
        self._file: IO[bytes] | None = None
        self._extents: dict[str, tuple[int, int]] = {}
        """The offset and size of each content."""
        self._size_bytes = 0

    def get(self, name: str) -> bytes | None:
        if self._file is None or name not in self._extents:
            return None
        offset, size = self._extents[name]
        self._file.seek(offset)
        return self._file.read(size)

    def add(self, name: str, content: bytes) -> None:
        if name in self._extents or self._size_bytes + len(content) > self._room_bytes:
            return
        with suppress(OSError):  # a reader would take it for damage of the backup
            self._file = self._file or tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
            self._file.seek(self._size_bytes)
            if self._file.write(content) == len(content):
                self._extents[name] = self._size_bytes, len(content)
                self._size_bytes += len(content)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
