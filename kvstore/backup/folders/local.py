"""A backup folder in a local directory."""

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO
from uuid import uuid4

from kvstore.backup.folders.names import CHANGES, MARKER, SUBFOLDERS, UNFINISHED, is_generated
from kvstore.backup.folders.protocol import FolderBusy, lock_lost
from kvstore.errors import SetupError
from kvstore.system.file_locks import LockFile
from kvstore.system.files import release_pages, replacing, sync_file, sync_folder
from kvstore.system.paths import exists


class LocalFolder:
    """A `BackupFolder` in a local directory."""

    reads_at_once = 1
    reads_are_billed = False

    def __init__(self, path: Path) -> None:
        self._name = str(path)
        # Resolved once, so that a switched symlink or `chdir` does not lead to another folder.
        self._path = Path(os.path.realpath(path))
        self.cluster_id = ""
        self._lock: LockFile | None = None

    def __str__(self) -> str:
        return self._name

    def names(self, folder: str = "") -> set[str]:
        """Return the names of the files directly in a folder, except partly written files."""
        return set(self.iter_names(folder))

    def iter_names(self, folder: str) -> Iterator[str]:
        """Like `names`, without holding them all."""
        return (name for name in self._files(folder) if not name.endswith(UNFINISHED))

    def _files(self, folder: str) -> Iterator[str]:
        with suppress(FileNotFoundError), os.scandir(self._path / folder) as entries:
            yield from (folder + entry.name for entry in entries if not entry.is_dir())

    def sizes(self, folder: str) -> dict[str, None]:
        """Return the names without sizes, because a backup verifies the content of these files."""
        return dict.fromkeys(self.iter_names(folder))

    def first_missing(self, names: Iterable[str]) -> str | None:
        """Return the first of these files, in sorted order, that does not exist; or None."""
        return min((name for name in names if not exists(self._path / name)), default=None)

    def read(self, name: str) -> bytes:
        """Return the content of a file."""
        return (self._path / name).read_bytes()

    def open(self, name: str) -> IO[bytes]:
        """Open a file for reading."""
        return (self._path / name).open("rb")

    def write(self, name: str, content: Iterable[bytes]) -> None:
        """Write a file atomically: write a temporary file, sync it, and rename it."""
        path = self._path / name
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)  # private, like a node's data
        part = path.with_name(f"{path.name}.{uuid4().hex[:8]}{UNFINISHED}")
        with replacing(path, temporary=part) as file:
            for block in content:
                file.write(block)
                _begin_to_store(file)
            # Only a sync of the file itself reliably reports a write error. Sync before the
            # rename: the next backup reuses any file with a final name, even if this one fails.
            sync_file(file.fileno())
            if not name.startswith(SUBFOLDERS):
                self.check_lock()

    def settle(self) -> None:
        """Sync the directories, so that the names of the written files are durable too."""
        for folder in self._folders():
            with suppress(FileNotFoundError):
                sync_folder(self._path / folder)

    def forget_failures(self) -> None:
        """Do nothing, because a failed write does not affect later calls."""

    def remove(self, *names: str) -> None:
        """Delete files, if they exist."""
        for name in names:
            self.check_lock()
            (self._path / name).unlink(missing_ok=True)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the folder's lock during the ``with`` block; first delete partly written files."""
        try:
            self._path.mkdir(mode=0o700, parents=True, exist_ok=True)
            with LockFile(self._path / "lock", is_required=True) as lock:
                if not lock.try_acquire():
                    raise FolderBusy(f"another backup is being written to {self}")
                self._lock = lock
                self._remove_unfinished()
                yield
        except OSError as error:
            raise SetupError(f"{self} cannot be written: {error.strerror}") from None
        finally:
            self._lock = None

    def _folders(self) -> list[str]:
        """Return the folders that are written. Without `MARKER`, `CHANGES` is another program's."""
        changes = [CHANGES] if exists(self._path / MARKER) else []
        return ["", *SUBFOLDERS, *changes]

    def check_lock(self) -> None:
        """Raise `LockLost` if the locked file was deleted, which lets another backup start."""
        if self._lock is not None and not self._lock.is_in_place():
            raise lock_lost(self)

    def _remove_unfinished(self) -> None:
        """Delete the temporary files that a killed backup has left."""
        for folder in self._folders():
            for name in self._files(folder):
                if name.endswith(UNFINISHED) and is_generated(name):
                    self.remove(name)

    def stop_retrying(self) -> None:
        """Do nothing, because a local folder has no server."""

    def cancel_transfers(self) -> None:
        """Do nothing, because a local folder has no server."""

    def close(self) -> None:
        """Do nothing, because a local folder has no connections."""


def _begin_to_store(file: IO[bytes]) -> None:
    """Start writing the file's buffered data to disk, and release its page cache.

    Otherwise the final sync would write everything at once, and block nodes that use the same disk.
    For a file of 500 MB, that can take seconds.
    """
    file.flush()
    release_pages(file.fileno())
