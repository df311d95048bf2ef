"""The files that the newest point needs: those of its base, and of all deltas since.

Another program, such as a clean-up job or a bucket's lifecycle rule, may delete them. No later
point could then be restored. Their names are kept in memory, so a check downloads nothing.
"""

import asyncio
from collections.abc import Iterable

from kvstore.backup.catalog import find_backups
from kvstore.backup.folders.protocol import BackupFolder
from kvstore.backup.formats.deltas import Delta, Point


class NeededFiles:
    """The files that the newest point of one chain needs."""

    def __init__(self) -> None:
        self._base_name = ""
        self._files: dict[str, int] = {}
        """For each file, the number of the last point whose base or delta has it."""

    def add_delta(self, point: Point, delta: Delta) -> None:
        """Add a delta and its large values."""
        self._files |= dict.fromkeys([point.name, *delta.values], point.number)

    def set_base(self, point: Point, name: str, data_files: Iterable[str]) -> None:
        """Replace all files up to a point with those of its complete base."""
        later = {file: number for file, number in self._files.items() if number > point.number}
        self._files = dict.fromkeys([name, *data_files], point.number) | later
        self._base_name = name

    async def find_missing(self, folder: BackupFolder) -> str | None:
        """Return a file that the folder lacks, or None. All deltas must have been written."""
        while True:
            name = await asyncio.to_thread(_find_missing, folder, {*self._files}, self._base_name)
            if name is None or name in self._files:  # otherwise a new base has just replaced it
                return name


def _find_missing(folder: BackupFolder, names: set[str], base_name: str) -> str | None:
    missing = folder.first_missing(names)
    is_renamed = missing == base_name and base_name in find_backups(folder).values()
    return folder.first_missing(names - {base_name}) if is_renamed else missing
