"""The interface of all kinds of backup folder, and functions that need only this interface."""

from asyncio import CancelledError
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from typing import IO, Protocol

from kvstore.backup.folders.names import ENDING, MARKER, SUBFOLDERS
from kvstore.errors import SetupError, Unavailable


class FolderUnavailable(Unavailable):
    """The server of a backup folder has failed, also after retries."""


class FolderBusy(SetupError):
    """Another backup holds the folder's lock."""


class UploadAborted(SetupError):
    """Another program, or a lifecycle rule, has aborted an upload before it was complete."""


class LockLost(SetupError):
    """Another backup may have locked the folder since this backup did."""


def lock_lost(folder: object) -> LockLost:
    """Return the error for a backup that must stop because it has lost the folder's lock."""
    return LockLost(
        f"this backup has lost its lock on {folder}, and stops. Start it again when no other "
        "backup writes there"
    )


class BackupFolder(Protocol):
    """A place that stores backup files. Each file is written atomically.

    ``str(folder)`` returns the folder's name, for use in messages to the user.
    """

    reads_at_once: int
    """How many files `read_ahead` reads concurrently."""

    reads_are_billed: bool
    """Whether reading may cost money. Then a backup compares only the sizes of reused files."""

    @property
    def cluster_id(self) -> str:
        """The id of the cluster that stores the backup files; empty for other folders."""

    def names(self, folder: str = "") -> set[str]:
        """Return the names of the files directly in a folder."""

    def iter_names(self, folder: str) -> Iterator[str]:
        """Like `names`, without holding them all. They come in any order, and may repeat."""

    def sizes(self, folder: str) -> Mapping[str, int | None]:
        """Like `names`, with each file's size. That may be None unless `reads_are_billed`."""

    def first_missing(self, names: Iterable[str]) -> str | None:
        """Return the first of these files, in sorted order, that does not exist; or None."""

    def read(self, name: str) -> bytes:
        """Return the content of a file.

        Raises:
            FileNotFoundError: the file does not exist.
        """

    def open(self, name: str) -> IO[bytes]:
        """Open a file for reading."""

    def write(self, name: str, content: Iterable[bytes]) -> None:
        """Write a file atomically. It may still be lost until `settle` returns."""

    def settle(self) -> None:
        """Make all files written so far durable."""

    def forget_failures(self) -> None:
        """Make the folder usable after a failed write. Files not yet settled may be missing."""

    def remove(self, *names: str) -> None:
        """Delete files, if they exist."""

    def locked(self) -> AbstractContextManager[object]:
        """Return a context manager that locks the folder against other backups.

        If the lock is lost during the block, `remove` raises `LockLost`, and so does `write` for a
        file outside the subfolders. Writing a data file is harmless, and need not fail.

        Raises:
            FolderBusy: another backup holds the lock.
        """

    def check_lock(self) -> None:
        """Raise `LockLost` if the lock is lost. Usually this sends no request."""

    def stop_retrying(self) -> None:
        """Stop waiting for a failed server in all threads, because the command was interrupted."""

    def cancel_transfers(self) -> None:
        """End the slow transfers and the retries of all threads, until the next `locked`."""

    def close(self) -> None:
        """Release connections."""


class _Cancellable(Protocol):
    def cancel_transfers(self) -> None: ...


@contextmanager
def interruptible(folder: _Cancellable) -> Iterator[None]:
    """On Ctrl-C, end the retries and transfers of other threads, so that they can be joined."""
    try:
        yield
    except KeyboardInterrupt, CancelledError:
        folder.cancel_transfers()
        raise


def read_ahead[T, R](
    folder: BackupFolder, read: Callable[[T], R], items: Iterable[T]
) -> Iterator[R]:
    """Yield ``read(item)`` for each item in order, with as many threads as suit the folder."""
    if folder.reads_at_once == 1:
        yield from map(read, items)
        return
    with ThreadPoolExecutor(folder.reads_at_once) as threads, interruptible(folder):
        running: deque[Future[R]] = deque()
        for item in items:
            running.append(threads.submit(read, item))
            if len(running) == folder.reads_at_once:
                yield running.popleft().result()
        while running:
            yield running.popleft().result()


def parts_of(file: IO[bytes], size: int = 1_048_576) -> Iterator[bytes]:
    """Yield the content of a file in chunks of up to ``size`` bytes."""
    while part := file.read(size):
        yield part


def data_files(folder: BackupFolder) -> set[str]:
    """Return the names of all files in the subfolders that hold the data of backups."""
    return {name for subfolder in SUBFOLDERS for name in folder.names(subfolder)}


def backup_names(folder: BackupFolder, *endings: str) -> list[str]:
    """Return the sorted names of the files that end with `ENDING` or one of ``endings``.

    Some may belong to other programs; `catalog.find_backups` tells them apart.

    Raises:
        SetupError: the folder cannot be read.
    """
    try:
        names = folder.names() - {MARKER}
        return sorted(name for name in names if name.endswith((ENDING, *endings)))
    except OSError as error:
        raise SetupError(f"{folder} cannot be read: {error.strerror}") from None
