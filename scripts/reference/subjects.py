"""The subjects of the Python reference: which public name is described on which page."""

from typing import Final, NamedTuple


class Subject(NamedTuple):
    """One page of the Python reference."""

    title: str
    guide: str
    """The page of the manual that explains the subject, relative to `docs/use/`."""
    names: str
    """The public names in the order of the page, separated by spaces. An asyncio class follows its
    blocking twin without being named. A method that is named here is left out of its class."""


SUBJECTS: Final = {
    "client": Subject(
        "Clients and keys",
        "python.md",
        "connect connect_async open open_async Client Entry Key Consistency UNCONDITIONAL",
    ),
    "keys": Subject("Building keys", "keys.md", "join prefix number split Part"),
    "scans": Subject(
        "Scans",
        "python.md",
        "Client.scan Client.scan_entries Client.scan_page Client.scan_level Client.count ScanPage"
        " LevelPage",
    ),
    "transactions": Subject(
        "Transactions", "transactions.md", "Client.transact Client.batch Transaction"
    ),
    "watches": Subject("Watches", "watch.md", "Client.watch Watch WatchEvent"),
    "large-values": Subject(
        "Large values", "large-values.md", "Client.open ValueReader ValueWriter LargeValue"
    ),
    "history": Subject(
        "History and backups",
        "../operate/backup.md#undo-a-mistake",
        "history PointChanges BackupClient",
    ),
    "mapping": Subject("Keys as a dict", "python.md", "Client.mapping KeyMapping"),
    "locks": Subject(
        "Locks, leases and elections",
        "locks.md",
        "lock lease Lease Lock semaphore Semaphore election Election announce Announcement",
    ),
    "tables": Subject("Tables", "tables.md", "table Table TablePage"),
    "queues": Subject("Job queues", "queues.md", "queue Queue Job FailedJob"),
    "caches": Subject("Caches", "caching.md", "cached CachedFunction live_copy LiveCopy"),
    "rate-limits": Subject("Rate limits", "recipes.md", "rate_limit RateLimit Allowance"),
    "models": Subject("Model registry", "models.md", "Registry Revision Tensor HeldCopy"),
    "files": Subject("fsspec and PyTorch checkpoints", "libraries.md", "KVFileSystem Checkpoints"),
    "hash-ring": Subject("Consistent hashing", "recipes.md", "HashRing"),
    "testing": Subject(
        "Fixtures and local clusters",
        "testing.md",
        "kvstore_db kvstore_url LocalCluster next_free_port",
    ),
}
"""The subjects, by the name of their file in `docs/reference/api/`."""
