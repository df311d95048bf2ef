"""Rebuilds an embedded store whose bad block holds no user data, such as a block of an index.

RocksDB refuses all writes once a compaction has met a bad block. A node then restarts itself and
rebuilds its store (rule 21 of `protocol.md`). An embedded store cannot restart its program, so it
leaves a file in its directory, and the next `kvstore.open` does the rebuild.

A rebuild that would lose data is refused, and the store opens as it is. That refusal is remembered,
because the bad block stays, and each further attempt could read the whole store again.
"""

import os
from collections.abc import Callable
from pathlib import Path

from kvstore.common.log import get_logger
from kvstore.errors import SetupError
from kvstore.storage.datadir import BAD_BLOCK, DataDir

log = get_logger("kvstore.embedded")


def open_or_rebuild[T](path: Path | None, start: Callable[[], T]) -> T:
    """Open a store with `start`. Rebuild it first if it has met a bad block, now or earlier.

    Raises:
        SetupError: the store cannot be opened.
    """
    if path is None:
        return start()
    if not os.path.exists(path / BAD_BLOCK):
        try:
            return start()
        except SetupError:
            if not os.path.exists(path / BAD_BLOCK):
                raise
    _rebuild(path)
    return start()


def _rebuild(path: Path) -> None:
    from kvstore.storage.rebuild import OnlyCopyDamaged, RebuildError, rebuild_store  # RocksDB

    with DataDir.open(path) as directory:
        earlier_stores = directory.damaged_stores()
        try:
            damaged_slots = rebuild_store(directory)
        except RebuildError as error:
            log.warning("the store has a bad block", directory=str(path), error=str(error))
            if isinstance(error.__cause__, OnlyCopyDamaged):
                directory.unmark_bad_block(loses_data=True)
            return
        directory.unmark_bad_block(loses_data=False)
        log.warning("the store was rebuilt: check the disk", directory=str(path))
        if not damaged_slots:  # otherwise this is a cluster's node, which keeps it until its repair
            for store in {*directory.damaged_stores()} - {*earlier_stores}:
                directory.delete_damaged_store(store)
