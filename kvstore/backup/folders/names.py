"""The names of the files in a backup folder.

::

    2026-12-21T17.45.03Z.backup     what the backup consists of; written last, so it is complete
    indexes/0a1f-00000007…          the list of the pieces of a slot in one state (`pieces`)
    pieces/9f86d081…                the records of a range of keys, named by their digest
    slots/0a1f-00000007…            in format 1 instead of these two: all records (`whole_slots`)
    values/{1f}a0-7                 the content of a large value, byte for byte
    changes/0000000042-…            in format 3: the changes since the previous point (`deltas`)

These files never change, and their names say what is in them. So the backups of a folder share
them, and a new one writes only what is new.

The folder may also hold files of other programs. Only files with names that some release writes
are ever deleted (`is_generated`).
"""

import re
from typing import Final

ENDING: Final = ".backup"
PARTIAL: Final = ".partial"
"""File suffix of the metadata of a partial backup, which never counts as the newest backup."""
SLOTS: Final = "slots/"
INDEXES: Final = "indexes/"
PIECES: Final = "pieces/"
VALUES: Final = "values/"
SUBFOLDERS: Final = (INDEXES, SLOTS, PIECES, VALUES)
"""The data files that backups share."""

CHANGES: Final = "changes/"
DELTA_NAME: Final = re.compile(
    CHANGES + r"(\d{10})-(\d{1,14})-([0-9a-f]{16})-([0-9a-f]{16})(-g)?(-u)?(-v)?"
)
MARKER: Final = "9999-12-31T23.59.59.999999Z.backup"
"""Identifies a folder of format 3. Its name sorts after that of every backup."""

UNFINISHED: Final = ".part"

DATED_NAME: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d\.\d\d\.\d\d\.\d{6}Z\.(backup|partial)")
"""The usual name of a backup's metadata."""

_GENERATED_NAME: Final = re.compile(
    rf"""
    (   ([^./][^/]*_)? {DATED_NAME.pattern}                         # see `Backup.following`
    |   (slots|indexes)/ [0-9a-f]{{4}}-[0-9a-f]{{40}} (-[0-9a-f]+)?  # see `slot_file_name`
    |   {DELTA_NAME.pattern}
    |   pieces/ [0-9a-f]{{64}}
    |   values/ \{{[0-9a-f]+\}} [A-Za-z0-9-]+ -[0-9a-f]{{32}} (-[0-9a-f]+)*  # see `upload_id`
    )
    (\.[0-9a-f]+\.part)*                                            # while it is being written
    """,
    re.VERBOSE,
)


def is_generated(name: str) -> bool:
    """Return whether some release writes files with such a name into a backup folder."""
    return _GENERATED_NAME.fullmatch(name) is not None
