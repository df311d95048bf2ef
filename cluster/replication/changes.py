"""Changes of keys and the states of a watch, which nodes and clients share."""

from enum import IntEnum

Change = tuple[bytes, bytes | None]
"""A key and its new record, or None where the key is deleted (rule 8)."""


class WatchState(IntEnum):
    """The state of a watch on one slot, as reported to the watcher (`replication.watches`)."""

    STARTED = 1
    """The watcher has received everything up to this sequence, and will receive what commits after
    it."""
    MORE = 2
    """The watcher has received everything up to this sequence. It starts again from there in
    another tick."""
    TOO_OLD = 3
    """The key log does not reach back far enough: read the present state, then start after this
    sequence."""
    MOVED = 4
    """This node does not serve the slot, or no longer does. The sequence has no meaning."""


SUPERSEDED = b""
"""Stands for a record that is no longer known, because the key was changed again later."""


_CHANGE_OVERHEAD_BYTES = 64


def size_bytes(changes: list[Change]) -> int:
    """Estimate the memory that these changes take."""
    size = _CHANGE_OVERHEAD_BYTES
    for key, record in changes:
        size += _CHANGE_OVERHEAD_BYTES + len(key) + len(record or b"")
    return size
