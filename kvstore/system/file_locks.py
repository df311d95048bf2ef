"""File locks between processes. `lock_file` takes them all.

A lock belongs to an open file, so it ends with its process, and also excludes other threads. It is
``flock``, or a lock on the first byte on Windows. That must not change, because processes of
different releases share data directories, caches and backup folders.

The library `filelock` takes the same locks. It is not used because it installs a permanent audit
hook, which slows down the user's whole program.
"""

import errno
import os
import sys
from contextlib import contextmanager, nullcontext, suppress
from importlib import import_module
from io import FileIO
from typing import TYPE_CHECKING, Self

from kvstore.system import IS_WINDOWS
from kvstore.system.forks import clean_up_if_forked, in_child
from kvstore.system.paths import is_file

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


def lock_file(
    descriptor: int, *, shared: bool = False, waits: bool = False, is_required: bool = False
) -> bool:
    """Lock an open file until it is closed. Return False if someone else holds the lock.

    Args:
        descriptor: The file. On Windows its position must be 0.
        shared: Take a shared lock. On Windows the lock is always exclusive.
        waits: Block until the lock is available. Ignored on Windows.
        is_required: Raise `OSError` on a file system without locks, instead of returning True.
    """
    try:
        if sys.platform == "win32" or IS_WINDOWS:
            msvcrt = import_module("msvcrt")
            msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        else:
            import fcntl

            kind = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
            fcntl.flock(descriptor, kind if waits else kind | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno in (errno.EAGAIN, errno.EACCES):  # the second on Windows and SMB
            return False
        if error.errno is None:  # a timeout raised by a signal handler
            raise
        if is_required:
            reason = f"this file system cannot lock files ({error.strerror})"
            raise OSError(error.errno, reason) from None
    return True


def unlock_file(descriptor: int) -> None:
    """Release the lock of an open file, if it has one.

    Closing is not enough if a forked child has the descriptor too, and may be late on Windows.
    """
    with suppress(OSError):
        if sys.platform == "win32" or IS_WINDOWS:
            msvcrt = import_module("msvcrt")
            msvcrt.locking(descriptor, msvcrt.LK_UNLCK, 1)
        else:
            import fcntl

            fcntl.flock(descriptor, fcntl.LOCK_UN)


class LockFile:
    """An exclusive lock, on a file that exists only for that purpose.

    A ``with`` block releases the lock at its end, but does not acquire it. Any thread may release
    it. A forked child neither holds its parent's lock nor can release it.

    Args:
        path: The file, which is created if necessary. It must not be a symbolic link.
        mode: The permissions of a new file, less the umask.
        is_required: Raise `OSError` on a file system without locks, instead of admitting everyone.
    """

    def __init__(self, path: Path, mode: int = 0o666, *, is_required: bool) -> None:
        self._path = path
        self._mode = mode
        self._is_required = is_required
        self._file: FileIO | None = None
        in_child(self._close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.release()

    @property
    def is_held(self) -> bool:
        """Whether this process has acquired the lock, and has not released it."""
        clean_up_if_forked()
        return self._file is not None

    def try_acquire(self) -> bool:
        """Take the lock without waiting. Return False if someone else holds it, or just did.

        Raises:
            OSError: the file cannot be opened for writing, or a required lock is not supported.
        """
        assert not self.is_held
        self._file = FileIO(self._path, "r+", opener=self._open)
        try:
            is_locked = lock_file(self._file.fileno(), is_required=self._is_required)
            is_locked = is_locked and self.is_in_place()  # its last holder may have deleted it
        except BaseException:
            self.release()
            raise
        if not is_locked:
            self._close()
        return is_locked

    def _open(self, path: str, flags: int) -> int:
        return os.open(path, flags | os.O_CREAT | getattr(os, "O_NOFOLLOW", 0), self._mode)

    def is_in_place(self) -> bool:
        """Return whether the path still names the locked file. If not, others can take the lock."""
        if (file := self._file) is not None:
            with suppress(FileNotFoundError):  # Windows cannot delete or rename an open file
                return IS_WINDOWS or os.path.samestat(os.fstat(file.fileno()), self._path.stat())
        return False

    def release(self) -> None:
        """Release the lock, if this process holds it. The file stays."""
        clean_up_if_forked()
        if self._file is not None:
            unlock_file(self._file.fileno())
            self._close()

    def _close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()


@contextmanager
def folder_lock(folder: Path, *, shared: bool) -> Iterator[bool]:
    """Context manager that locks a folder without writing to it; yields whether it got the lock.

    A shared lock waits until an exclusive lock is released. An exclusive lock is tried once,
    without waiting. On a file system without locks, both succeed. Windows cannot lock folders, so
    there a shared lock keeps a file in the folder open, which prevents renaming the folder.

    Raises:
        FileNotFoundError: there is no such folder.
    """
    if sys.platform == "win32" or IS_WINDOWS:
        file = next((path for path in folder.rglob("*") if is_file(path)), None)
        with file.open("rb") if shared and file else nullcontext():
            yield True
        return
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        yield lock_file(descriptor, shared=shared, waits=shared)
    finally:
        os.close(descriptor)
