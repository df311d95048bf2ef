"""The copies of revisions on this machine, in ``CACHE/MODEL/NUMBER-ID``.

All processes of a machine share them, also those that use several clusters.
"""

from __future__ import annotations

import os
import re
import time
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import unquote

from filelock import FileLock, Timeout

from kvstore.models.folders import Folder, list_of, read_list
from kvstore.setting_values import user_path
from kvstore.system import cache_folder

if TYPE_CHECKING:
    from kvstore.models.index import Revision

_COPY: Final = re.compile(r"[0-9]+-[0-9a-f]{8}")


class CachedCopy(NamedTuple):
    """A copy of a revision.

    Attributes:
        folder: Where it is.
        model: The name of the model.
        cluster: The id of the cluster that it comes from; empty if an earlier release made it.
        unused_s: Seconds since a program asked for it last.
    """

    folder: Path
    model: str
    cluster: str
    unused_s: float

    def is_of(self, revision: Revision) -> bool:
        """Return whether it is a copy of this revision."""
        return self.folder.name == _name_of(revision)

    def size(self) -> int:
        """Return the bytes of its files."""
        return sum(path.stat().st_size for path in self.folder.rglob("*") if path.is_file())

    def remove(self) -> bool:
        """Remove it, unless a process writes to it; returns whether it is gone."""
        folder = Folder(self.folder)
        try:
            with FileLock(folder.lock, blocking=False):
                folder.remove()
                folder.remove_lock()
        except Timeout:
            return False
        lock_of_earlier_releases = self.folder.with_name(f"{self.folder.name}.lock")
        lock_of_earlier_releases.unlink(missing_ok=True)
        return True


class Cache:
    """All copies on this machine.

    Args:
        path: The folder for them; by default ``ringkv/models`` in the user's cache folder.
    """

    def __init__(self, path: str | os.PathLike[str] | None) -> None:
        self._given = path

    @cached_property
    def _path(self) -> Path:  # only downloads need it, and not each user has a home
        return user_path(self._given) if self._given else cache_folder() / "models"

    def folder_of(self, model: str, revision: Revision) -> Path:
        """Return where the copy of a revision belongs."""
        parts = [part if part.strip(".") else part.replace(".", "%2E") for part in model.split("/")]
        return self._path.joinpath(*parts, _name_of(revision))

    def most_alike(self, model: str, revision: Revision) -> list[Path]:
        """Return the folder of a revision, and the model's other copy that was used last."""
        own = self.folder_of(model, revision)
        others = [each for each in own.parent.glob("*-*") if _COPY.fullmatch(each.name)]
        last = max((each for each in others if each != own), key=os.path.getmtime, default=own)
        return [own, last]

    def copies(self) -> list[CachedCopy]:
        """Return all copies, those that were used longest ago first."""
        found = []
        for parent, folders, _ in os.walk(self._path):
            for name in filter(_COPY.fullmatch, list(folders)):
                folders.remove(name)
                folder = Path(parent, name)
                filled = read_list(list_of(folder))
                found.append(
                    CachedCopy(
                        folder,
                        unquote(Path(parent).relative_to(self._path).as_posix()),
                        filled.cluster if filled else "",
                        time.time() - folder.stat().st_mtime,
                    )
                )
        return sorted(found, key=lambda copy: -copy.unused_s)


def _name_of(revision: Revision) -> str:
    return f"{revision.number}-{revision.files_id[:8]}"
