"""An open directory that stays the same directory, whatever happens to its path.

RocksDB creates and deletes files by their paths, also on its background threads and when it closes.
If the directory was moved and another store has taken its place, that destroys both stores.

So symbolic links are resolved once, and the directory is kept open. On Linux, ``/proc/self/fd/N``
then leads to that directory wherever it is moved, and RocksDB gets this path. Other systems have no
such path: there the caller must stop using the directory once `is_moved` is true. Windows neither
opens a directory nor moves one that has open files.
"""

import errno
import os
import sys
from contextlib import suppress
from pathlib import Path

DESCRIPTORS = Path("/proc/self/fd")


class PinnedDirectory:
    """An existing directory, held open until `close`.

    Raises:
        OSError: it cannot be opened.
    """

    def __init__(self, path: Path) -> None:
        self.path = path.resolve()
        """Where the directory was when it was opened. Messages show this path."""
        self.stable_path = self.path
        """The path through which to access its files."""
        self._descriptor: int | None = None
        self._identity = os.stat(self.path)
        if sys.platform != "win32":
            self._descriptor = os.open(self.path, os.O_RDONLY)
            self._identity = os.fstat(self._descriptor)
            if self._is_at(link := DESCRIPTORS / str(self._descriptor)):
                self.stable_path = link

    def is_moved(self) -> bool:
        """Return whether the directory was moved, replaced or deleted while it was open."""
        if self._descriptor is None:
            return False
        try:
            found = os.stat(self.path)
            if not os.path.samestat(found, self._identity):
                # On an overlay file system, the inode number may change at the first write.
                self._identity = os.fstat(self._descriptor)
        except OSError as error:  # others, as after dropping privileges, do not prove a move
            return error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ESTALE)
        return not os.path.samestat(found, self._identity)

    def is_reachable(self) -> bool:
        """Return whether `stable_path` still leads to this directory."""
        return self.stable_path != self.path or not self.is_moved()

    def close(self) -> None:
        """Close the directory, unless RocksDB may still use `stable_path`.

        RocksDB stays open while one of its iterators exists, as in a traceback. The descriptor's
        number must not be given to another store meanwhile, so it then stays open for good.
        """
        if self._descriptor is not None and not self._is_open_elsewhere():
            os.close(self._descriptor)
        self._descriptor = None
        self.stable_path = self.path

    def _is_open_elsewhere(self) -> bool:
        if self.stable_path == self.path:
            return False
        with suppress(OSError):  # too many open files
            return sum(map(self._is_at, DESCRIPTORS.iterdir())) > 1
        return True

    def _is_at(self, path: Path) -> bool:
        try:
            return os.path.samestat(os.stat(path), self._identity)
        except OSError:
            return False
