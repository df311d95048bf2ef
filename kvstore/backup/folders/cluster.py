"""A backup folder in the keys of another cluster.

Deleting files and publishing metadata are transactions that check the folder's lock. A condition on
the file's version would not do, because a newer backup reuses a file without changing it.

A cluster refuses such a transaction if it is the cluster's first one and a node is down, or if it
exceeds 1 MiB. Then the lock is checked before and after the change.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import IO, Final

from kvstore import recipes
from kvstore.backup.folders.names import SUBFOLDERS
from kvstore.backup.folders.protocol import FolderBusy, lock_lost
from kvstore.client import Client, Transaction
from kvstore.client.lowlevel import cluster_id_of
from kvstore.errors import BadRequest, Unavailable
from kvstore.recipes import Lease, LeaseLost, NotAcquired

type _Change = Callable[[Client | Transaction], None]

DELETES_PER_TRANSACTION: Final = 50
LEASE_S: Final = 10.0


class ClusterFolder:
    """A `BackupFolder` in a cluster: each file is stored as the key ``prefix + name``."""

    reads_at_once = 1
    reads_are_billed = False

    def __init__(
        self, client: Client, prefix: str, warn: Callable[[str], None] = lambda _: None
    ) -> None:
        self._warn = warn
        self._client = client
        self.prefix = prefix
        self._lock: Lease | None = None
        self._has_lost_lease = False

    def __str__(self) -> str:
        return f"{self.prefix} in the cluster"

    @property
    def cluster_id(self) -> str:
        """The id of the cluster that stores the backup files."""
        return cluster_id_of(self._client)

    def names(self, folder: str = "") -> set[str]:
        """Return the names of the files directly in a folder, by scanning their keys."""
        return set(self.iter_names(folder))

    def iter_names(self, folder: str) -> Iterator[str]:
        """Like `names`, one page at a time."""
        cut = len(self.prefix)
        cursor = None
        while True:
            page = self._client.scan_page(
                self.prefix + folder, limit=1_000, cursor=cursor, values=False
            )
            names = [str(key)[cut:] for key in page.keys]
            yield from (name for name in names if "/" not in name[len(folder) :])
            cursor = page.cursor
            if cursor is None:
                return

    def sizes(self, folder: str) -> dict[str, None]:
        """Return the names without sizes, because a backup verifies the content of these files."""
        return dict.fromkeys(self.iter_names(folder))

    def first_missing(self, names: Iterable[str]) -> str | None:
        """Return the first of these files, in sorted order, that does not exist; or None."""
        missing = set(names)
        for folder in {name[: name.rfind("/") + 1] for name in missing}:
            missing.difference_update(self.iter_names(folder))
        return min(missing, default=None)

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
        if name.startswith(SUBFOLDERS):
            self._client.put(self.prefix + name, iter(content))
            return
        metadata = b"".join(content)

        def publish(store: Client | Transaction) -> None:
            store.put(self.prefix + name, metadata)

        if not self._try_transaction(publish):
            self._change_between_checks(publish)

    def settle(self) -> None:
        """Do nothing, because each file was already durable when its `write` returned."""

    def forget_failures(self) -> None:
        """Do nothing, because a failed write does not affect later calls."""

    def remove(self, *names: str) -> None:
        """Delete files, if they exist."""
        can_transact = True
        for start in range(0, len(names), DELETES_PER_TRANSACTION):
            delete = partial(self._delete, names[start : start + DELETES_PER_TRANSACTION])
            can_transact = can_transact and self._try_transaction(delete)
            if not can_transact:
                self._change_between_checks(delete)
        if not can_transact:
            self._warn(
                f"files of {self} were deleted without a transaction, because nodes are down. "
                "If this backup was suspended, run `kvstore backup --check`"
            )

    def _delete(self, names: Iterable[str], store: Client | Transaction) -> None:
        for name in names:
            store.delete(self.prefix + name)

    def _try_transaction(self, change: _Change) -> bool:
        """Commit a change only while the lock is held; return False if the cluster refuses."""

        def change_if_locked(tx: Transaction) -> None:
            if self._lock is not None:
                self._lock.check(tx=tx)
            change(tx)

        try:
            self._client.transact(change_if_locked)
        except LeaseLost:
            raise lock_lost(self) from None
        except BadRequest, Unavailable:
            return False
        return True

    def _change_between_checks(self, change: _Change) -> None:
        self._renew_lock()
        change(self._client)
        self._renew_lock()

    def _renew_lock(self) -> None:
        if (lock := self._lock) is not None:
            try:
                lock.change(self._client.get(lock.key))  # a renewal, so the cluster decides
                lock.check()
            except LeaseLost:
                raise lock_lost(self) from None

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold a distributed lock on the folder during the ``with`` block."""
        lock = recipes.lock(self._client, self.prefix + "lock", ttl=LEASE_S)
        try:
            # After an outage, the cluster may still have the lease that this backup has lost.
            lock.acquire(timeout=1.5 * LEASE_S if self._has_lost_lease else 0)
        except NotAcquired:
            raise FolderBusy(f"another backup is being written to {self}") from None
        self._lock = lock
        try:
            yield
        finally:
            self._lock = None
            self._has_lost_lease = not lock.is_held
            lock.release()

    def check_lock(self) -> None:
        """Raise `LockLost` if the lease has expired, or a renewal has found it lost."""
        if self._lock is not None:
            try:
                self._lock.check()
            except LeaseLost:
                raise lock_lost(self) from None

    def stop_retrying(self) -> None:
        """Do nothing, because the client's timeout limits its retries."""

    def cancel_transfers(self) -> None:
        """Do nothing, because the client cannot cancel the calls of other threads."""

    def close(self) -> None:
        """Close the client."""
        self._client.close()
