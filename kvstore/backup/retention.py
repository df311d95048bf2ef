"""Deletes old backups in three steps: choose the backups, find their unshared files, delete.

The caller must lock the folder. Otherwise the files of a backup in progress would be deleted,
because no metadata refers to them yet.
"""

import sys
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import NamedTuple

from kvstore.backup.catalog import Catalog, find_backups
from kvstore.backup.folders.names import ENDING, PIECES, is_generated
from kvstore.backup.folders.protocol import BackupFolder, data_files, read_ahead
from kvstore.backup.formats.metadata import Backup, SlotFile
from kvstore.backup.formats.slots import files_of
from kvstore.errors import CorruptValue


class Retention(NamedTuple):
    """The names of the backups that stay, and of the old and partial backups to delete."""

    kept: list[str]
    old: list[str]
    partial: list[str]


def keep_newest(
    backups: Mapping[str, str], keep: int, is_complete: Callable[[str], bool] = lambda _: True
) -> Retention:
    """Choose the newest ``keep`` complete backups from the result of `find_backups`.

    A backup that the user has renamed stays too, and does not count. ``is_complete`` is asked
    about the names that end like those of complete backups, as unconfirmed ones did up to 0.12.
    """
    deletable = [name for name, original in backups.items() if name == original]
    complete = [name for name in deletable if name.endswith(ENDING) and is_complete(name)]
    old = complete[:-keep]
    incomplete = [name for name in deletable if name not in complete]
    deleted = {*old, *incomplete}
    return Retention([name for name in backups if name not in deleted], old, incomplete)


def unneeded_files(
    folder: BackupFolder,
    kept: Iterable[Backup],
    warn: Callable[[str], None],
    known: dict[str, list[str]] | None = None,
) -> list[str]:
    """Return the data files that no backup in ``kept`` needs, with indexes before their pieces.

    If an index of a kept backup cannot be read, it is unknown which pieces are needed, and the
    error might be temporary. Then no piece is returned, and ``warn`` is called.

    ``known`` has the files of each slot by the name of its index. A caller that passes the same
    dictionary again has each index read only once.
    """
    known = {} if known is None else known
    existing = data_files(folder)
    unneeded = set(filter(is_generated, existing))
    slots: dict[str, SlotFile] = {}
    for backup in kept:
        slots |= {file.name: file for file in backup.slots if file is not None}
        unneeded.difference_update(backup.checksums)
    unneeded.difference_update(slots)
    for name in [name for name in known if name not in slots or name not in existing]:
        del known[name]
    unknown = [file for name, file in slots.items() if name not in known]
    try:
        read = read_ahead(folder, partial(files_of, folder), unknown)
        for file, needed in zip(unknown, read, strict=True):
            known[file.name] = [*map(sys.intern, needed)]  # indexes share most of their pieces
    except CorruptValue as error:
        warn(f"{error}. No pieces are deleted while a backup that needs this file is kept")
        unneeded = {name for name in unneeded if not name.startswith(PIECES)}
    return sorted(unneeded.difference(*known.values()))


def prune(
    folder: BackupFolder,
    keep: int,
    warn: Callable[[str], None] = lambda _: None,
    catalog: Catalog | None = None,
) -> int:
    """Delete the backups that `keep_newest` does not keep, and the files that only they need.

    Return the number of complete backups that were deleted.
    """
    catalog = catalog or Catalog(folder)
    retention = keep_newest(
        find_backups(folder), keep, lambda name: not catalog.read(name).is_partial
    )
    unneeded = unneeded_files(folder, map(catalog.read, retention.kept), warn)
    folder.remove(*retention.old, *retention.partial)  # first, so no backup refers to deleted files
    folder.remove(*unneeded)
    return len(retention.old)
