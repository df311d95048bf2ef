"""The keys that one point changes, for `history --keys`.

A point can change millions of keys. A temporary SQLite database sorts them in bounded memory, and
holds them until the whole point has been read without an error.
"""

from contextlib import closing, contextmanager
from typing import TYPE_CHECKING

from kvstore.errors import SetupError

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterator


class ChangedKeys:
    """Keys with their kinds of change."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        database.execute("CREATE TABLE changes (key BLOB, kind TEXT)")

    def add(self, key: bytes, kind: str) -> None:
        """Add the change of a key."""
        self._database.execute("INSERT INTO changes VALUES (?, ?)", (key, kind))

    def drain(self) -> Iterator[tuple[bytes, str]]:
        """Yield the keys in order, each with its kind of change, and then forget them."""
        # Not `yield from`, which would close the cursor, perhaps after its database.
        rows = self._database.execute("SELECT key, kind FROM changes ORDER BY key")
        while row := rows.fetchone():
            yield row
        self._database.execute("DELETE FROM changes")


@contextmanager
def changed_keys() -> Iterator[ChangedKeys]:
    """Provide an empty list, whose file is gone after the block.

    Raises:
        SetupError: the file cannot be written.
    """
    import sqlite3  # here, so that a Python without SQLite can count changes

    try:
        with closing(sqlite3.connect("", check_same_thread=False)) as database:
            yield ChangedKeys(database)
    except sqlite3.OperationalError as error:
        raise SetupError(
            f"the changed keys cannot be sorted in a temporary file: {error}. Set TMPDIR to a "
            "folder with more space"
        ) from None
