"""A backup folder in the keys of another cluster."""

from __future__ import annotations

from contextlib import contextmanager
from typing import IO, TYPE_CHECKING

from kvstore import recipes
from kvstore.client.lowlevel import cluster_id_of
from kvstore.errors import SetupError
from kvstore.recipes import NotAcquired

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from kvstore.client import Client


class ClusterFolder:
    """A `BackupFolder` in a cluster: each file is stored as the key ``prefix + name``."""

    reads_at_once = 1

    def __init__(self, client: Client, prefix: str) -> None:
        self._client = client
        self.prefix = prefix

    def __str__(self) -> str:
        return f"{self.prefix} in the cluster"

    @property
    def cluster_id(self) -> str:
        """The id of the cluster that stores the backup files."""
        return cluster_id_of(self._client)

    def names(self, folder: str = "") -> set[str]:
        """Return the names of the files directly in a folder, by scanning their keys."""
        found: set[str] = set()
        cut = len(self.prefix)
        cursor = None
        while True:
            page = self._client.scan_page(
                self.prefix + folder, limit=1_000, cursor=cursor, values=False
            )
            names = [str(key)[cut:] for key in page.keys]
            found.update(name for name in names if "/" not in name[len(folder) :])
            cursor = page.cursor
            if cursor is None:
                return found

    def read(self, name: str) -> bytes:
        """Return the content of a file."""
        with self.open(name) as file:
            return file.read()

    def open(self, name: str) -> IO[bytes]:
        """Open a file for reading."""
        if self._client.get_entry(self.prefix + name) is None:
            raise FileNotFoundError(self.prefix + name)
        return self._client.open(self.prefix + name)

    def write(self, name: str, content: Iterable[bytes]) -> None:
        """Store a file as the value of its key."""
        self._client.put(self.prefix + name, iter(content))

    def settle(self) -> None:
        """Do nothing, because each file was already durable when its `write` returned."""

    def remove(self, *names: str) -> None:
        """Delete files, if they exist."""
        for name in names:
            self._client.delete(self.prefix + name)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold a distributed lock on the folder during the ``with`` block."""
        lock = recipes.lock(self._client, self.prefix + "lock")
        try:
            lock.acquire(timeout=0)
        except NotAcquired:
            raise SetupError(f"another backup is being written to {self}") from None
        try:
            yield
        finally:
            lock.release()

    def close(self) -> None:
        """Close the client."""
        self._client.close()
