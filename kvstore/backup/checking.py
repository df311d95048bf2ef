"""Reads all files of a backup, and compares them with what was written."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from kvstore.backup.contents import SlotFile, checked_parts
from kvstore.backup.slots import pieces_of
from kvstore.cluster.records import are_intact
from kvstore.errors import CorruptValue

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from kvstore.backup.contents import Backup, Row
    from kvstore.backup.folder import BackupFolder


def find_damage(
    folder: BackupFolder,
    backup: Backup,
    show: Callable[[float], None],
    visit: Callable[[list[Row]], None] = lambda _: None,
) -> list[CorruptValue]:
    """Verify a backup, and return an error for each file that is damaged or missing.

    Args:
        folder: Where the backup is.
        backup: The backup's metadata.
        show: Called with the progress (0 to 1), after each slot and each large value.
        visit: Called with each readable chunk of a slot's data, as a list of (key, record) pairs.
    """
    slots = [*filter(None, backup.slots)]
    total = len(slots) + len(backup.checksums)
    damage: list[CorruptValue] = []
    if (keys := sum(file.keys for file in slots)) != backup.keys:  # the metadata has no checksum
        counts = f"it counts {backup.keys:,} keys, but its slots have {keys:,}"
        damage.append(CorruptValue(f"the file {backup.name} of the backup is damaged: {counts}"))
    for done, file in enumerate(slots, 1):
        damage += _damage_of_slot(folder, file, visit)
        show(done / total)
    for done, (name, checksum) in enumerate(backup.checksums.items(), len(slots) + 1):
        try:
            deque(checked_parts(folder, name, checksum), maxlen=0)
        except CorruptValue as error:
            damage.append(without_traceback(error))
        show(done / total)
    return damage


def without_traceback(error: CorruptValue) -> CorruptValue:
    """Return a copy of an error without its traceback, so that keeping it takes little memory.

    A traceback keeps the local variables of its stack frames alive. Here these can hold the
    contents of a backup file.
    """
    return CorruptValue(str(error))


def _damage_of_slot(
    folder: BackupFolder, file: SlotFile, visit: Callable[[list[Row]], None]
) -> Iterator[CorruptValue]:
    try:
        pieces = pieces_of(folder, file)
    except CorruptValue as error:
        yield without_traceback(error)
        return
    found = SlotFile(file.name, keys=0, bytes=0)
    is_readable = True
    for piece in pieces:
        try:
            rows = piece.read(folder)
        except CorruptValue as error:
            is_readable = False
            yield without_traceback(error)
            continue
        if are_intact([record for _, record in rows]):  # damage is reported after the loop
            found = found.with_rows(rows)
            visit(rows)
    if is_readable and found != file:
        yield CorruptValue(f"the file {file.name} of the backup is not the one that was written")
