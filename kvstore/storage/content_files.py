"""Stores each part of a large value in its own file, outside RocksDB.

The store writes everything twice: first into its log, then into a table. For a part of a large
value (`cluster.large_values`) that would halve the speed of uploads. So the node writes its content
into a file before the core sees the part (`kvstore.node.incoming_content`). The row in the store
then has only the beginning of the record, and the number of the file: a *reference*. The engine
puts both together when it reads the row.

- A file is durable before its row is written, so a row never lacks its content.
- A file belongs to one row and never changes. It is deleted after the deletion of its row is
  durable (`TickStore.pop_unused_files`).
- After a crash there may be files without a row. `kvstore.node.garbage_collection` finds them when
  the node starts: only files of earlier runs, because a newer one may still get its row.

A missing or damaged file makes the record fail its checksum, as any other damage does (R18).
"""

import errno
import os
import secrets
from collections.abc import Container, Iterable
from contextlib import suppress
from itertools import count
from typing import Final

from kvstore.storage.engine import EngineError, EngineSyncError
from kvstore.storage.pinned_directory import PinnedDirectory
from kvstore.system.files import OPEN_FLAGS, release_pages, sync_file, sync_folder

FOLDER: Final = "content"

NUMBER_BYTES: Final = 8
"""Size of a file number: a random half chosen when the store is opened, then a counter."""

_REFERENCE_PREFIX: Final = b"\0\0\0\0\xff"
"""Prefix that marks a row as a file reference.

It cannot be confused with a record, whose fifth byte is its format and is never 0xff.
"""

_HEAD_OFFSET: Final = len(_REFERENCE_PREFIX) + NUMBER_BYTES


def make_reference(number: bytes, head: bytes) -> bytes:
    """Build a row that points to a content file: the file's number, and the record's first bytes.

    The file holds the rest of the record.
    """
    return _REFERENCE_PREFIX + number + head


def split_reference(row: bytes) -> tuple[bytes, bytes] | None:
    """Parse a database row that refers to a content file, which holds part of a large value.

    Returns:
        The file's number and the record's first bytes; the file holds the rest of the record.
        None for an ordinary row, which holds the whole record.
    """
    if not row.startswith(_REFERENCE_PREFIX):
        return None
    return row[len(_REFERENCE_PREFIX) : _HEAD_OFFSET], row[_HEAD_OFFSET:]


class ContentFiles:
    """The files that hold the parts of one store's large values.

    Args:
        database: The directory of the store.
    """

    def __init__(self, database: PinnedDirectory) -> None:
        self._database = database
        self._shown = database.path / FOLDER
        self._run_id = secrets.token_bytes(NUMBER_BYTES // 2)
        self._counter = count()
        self.size_bytes = 0
        """The size of all files; those of earlier runs count once `earlier` has found them."""
        self.written_bytes = 0
        """Bytes written since the store was opened. Deleting files does not lower this."""

    def write(self, contents: list[bytes], seldom_read: Container[int] = ()) -> list[bytes]:
        """Write each item to a new file, and return the file numbers once all files are durable.

        ``seldom_read`` has indexes into ``contents``. Those files are evicted from the page cache,
        to leave room for data that is read more often.

        Raises:
            EngineError: a file could not be written; the files of this call have been removed.
            EngineSyncError: an fsync failed, so it is unknown which files are on the disk.
        """
        files: dict[bytes, int] = {}
        try:
            try:
                for content in contents:
                    self._write(content, files)
            except OSError as error:
                self.remove(files)
                raise EngineError(f"cannot write {self._shown}: {error.strerror}") from error
            try:
                for at, file in enumerate(files.values()):
                    sync_file(file)
                    if at in seldom_read:
                        release_pages(file)
                sync_folder(self._folder)
            except OSError as error:
                raise EngineSyncError(f"{self._shown}: {error.strerror}") from error
        finally:
            for file in files.values():
                os.close(file)
        return list(files)

    def _write(self, content: bytes, files: dict[bytes, int]) -> None:
        number = self._run_id + next(self._counter).to_bytes(NUMBER_BYTES // 2, "big")
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | OPEN_FLAGS
        try:
            file = os.open(self._path(number), flags, 0o600)
        except FileNotFoundError:
            self._make_folder()
            file = os.open(self._path(number), flags, 0o600)
        files[number] = file
        left = memoryview(content)
        while left:
            written = os.write(file, left)
            self.size_bytes += written
            self.written_bytes += written
            left = left[written:]
        # Linux begins to write the file back. So the disk works on all files together, and their
        # syncs take half the time.
        release_pages(file)

    def whole(self, row: bytes) -> bytes:
        """Return the complete record of a row, reading the content file if the row refers to one.

        A missing or unreadable file raises no error here. The result is then only the first bytes
        of the record, and the damage is detected later, when the record's checksum is verified.

        Raises:
            EngineError: too many files are open. This does not mean that the record is damaged.
        """
        reference = split_reference(row)
        if reference is None:
            return row
        number, head = reference
        try:
            with open(self._path(number), "rb", buffering=0) as file:
                return head + file.read()
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE):
                raise EngineError(f"cannot read {self._shown}: {error.strerror}") from error
            return head

    def remove(self, numbers: Iterable[bytes]) -> None:
        """Delete the files with these file numbers, if they exist."""
        if not self._database.is_reachable():
            return
        for number in numbers:
            path = self._path(number)
            with suppress(OSError):
                size = os.stat(path).st_size
                os.unlink(path)
                self.size_bytes -= size

    def earlier(self) -> set[bytes]:
        """Return the numbers of all files that were written before this store was opened."""
        numbers = set()
        size = 0
        with suppress(FileNotFoundError), os.scandir(self._folder) as entries:
            for entry in entries:
                with suppress(FileNotFoundError, ValueError):  # just deleted, or not our file
                    size += entry.stat().st_size
                    numbers.add(bytes.fromhex(entry.name))
        self.size_bytes = size
        return {number for number in numbers if not number.startswith(self._run_id)}

    @property
    def _folder(self) -> str:
        return f"{self._database.stable_path}/{FOLDER}"

    def _path(self, number: bytes) -> str:
        return f"{self._folder}/{number.hex()}"

    def _make_folder(self) -> None:
        with suppress(FileExistsError):
            os.mkdir(self._folder, 0o700)
        sync_folder(os.path.dirname(self._folder))
