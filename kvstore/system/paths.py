"""Questions about files that do not take an error for absence.

`Path.exists`, `is_file`, `is_dir` and `glob` hide every error. On a failing disk, stored data would
then look as if it had never been there.
"""

import errno
import stat
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path


def exists(path: Path) -> bool:
    """Whether the path leads to anything."""
    return _mode(path) is not None


def is_file(path: Path) -> bool:
    """Whether the path leads to a regular file."""
    return stat.S_ISREG(_mode(path) or 0)


def is_dir(path: Path) -> bool:
    """Whether the path leads to a folder."""
    return stat.S_ISDIR(_mode(path) or 0)


def matching(folder: Path, pattern: str) -> list[Path]:
    """Return the entries that match a shell pattern; none if the folder is missing or forbidden."""
    try:
        return [path for path in folder.iterdir() if fnmatchcase(path.name, pattern)]
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return []


def _mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except FileNotFoundError, NotADirectoryError, ValueError:  # no file has a NUL in its name
        return None
    except OSError as error:
        if error.errno in (errno.ELOOP, errno.EINVAL):  # Windows refuses some names with EINVAL
            return None
        raise
