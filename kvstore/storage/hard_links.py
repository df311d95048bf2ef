"""Keeps a store from changing a copy that was made with hard links (``cp -al``).

Most files of a store never change once they are closed, so copies can share them. The exceptions
are `SYNCED`, a log that is truncated after a power cut, `PID`, and the two lock files. A store gets
its own version of such a file before it uses the file. (`rocksdict` rewrites its configuration too,
but always with the same content.)
"""

import shutil
from pathlib import Path

from kvstore.system.files import replacing


def is_shared(file: Path) -> bool:
    """Return whether a file exists and has another hard link."""
    try:
        return file.stat().st_nlink > 1
    except FileNotFoundError:
        return False


def unshare(file: Path) -> None:
    """If a file has another hard link, replace it with a copy, atomically and durably."""
    if not is_shared(file):
        return
    with replacing(file, 0o600, durably=True) as new, file.open("rb") as old:
        shutil.copyfileobj(old, new)
        shutil.copymode(file, new.name)
