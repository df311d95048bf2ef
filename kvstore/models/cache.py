"""The local cache of downloaded revisions, in ``CACHE/MODEL/NUMBER-ID``.

All processes of a machine share the cache, even if they use different clusters. A process that
reads a copy for a long time *holds* it: a shared lock (`HeldCopy`) prevents its eviction.
"""

import os
import re
import time
from contextlib import ExitStack, suppress
from functools import cached_property
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import unquote

from kvstore.common.setting_values import user_path
from kvstore.errors import BadRequest
from kvstore.models.folders import Filled, Folder, list_of, read_list
from kvstore.models.index import Revision
from kvstore.system.file_locks import folder_lock
from kvstore.system.files import cache_folder
from kvstore.system.paths import exists
from kvstore.system.resources import disk_usage

_COPY: Final = re.compile(r"[0-9]+-[0-9a-f]{8}")
_STAGING_FOLDER: Final = re.compile(rf"\.({_COPY.pattern})\.ringkv\..+")
"""The name of the staging folder in which a download collects the files of a copy."""


class HeldCopy:
    """A lock that keeps a downloaded model revision from being evicted from the local cache.

    Like an open file, the lock is released when this object is closed or garbage-collected.

    Attributes:
        folder: The folder with the revision's files. ``with ... as folder`` also gives this path.

    Raises:
        FileNotFoundError: the folder was removed before it could be locked.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        with ExitStack() as stack:
            before = folder.stat()
            stack.enter_context(folder_lock(folder, shared=True))
            if not os.path.samestat(before, folder.stat()):
                raise FileNotFoundError(folder)
            self._lock = stack.pop_all()

    def __enter__(self) -> Path:
        return self.folder

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Release the lock on the cached copy, so that other processes may remove it."""
        self._lock.close()


class CachedCopy(NamedTuple):
    """A model revision in the local cache, or the remains of an interrupted download.

    Attributes:
        folder: The folder of the copy.
        model: The name of the model.
        cluster: The id of the cluster that it comes from; empty if an earlier release made it.
        unused_s: Seconds since a program last requested the copy.
    """

    folder: Path
    model: str
    cluster: str
    unused_s: float

    def is_of(self, revision: Revision) -> bool:
        """Return whether this cache entry is a copy of ``revision``."""
        return self.folder.name == _name_of(revision)

    def size(self) -> int:
        """Return the bytes that this cached revision uses, including an unfinished download."""
        size = 0
        collected = self.folder.parent.glob(f"{list_of(self.folder).name}.*")
        for folder in (self.folder, *collected):
            for parent, _, files in os.walk(folder):
                with suppress(OSError):  # another process is removing it
                    size += sum(Path(parent, name).stat().st_size for name in files)
        return size

    def remove(self) -> bool:
        """Delete this cached revision, and return whether that succeeded.

        The revision is kept while a process holds it (`HeldCopy`) or is downloading into it.
        """
        with suppress(OSError), ExitStack() as stack:  # the copy may belong to another user
            folder = Folder(self.folder)
            if not stack.enter_context(folder.lock).try_acquire():
                return False
            stack.callback(folder.remove_lock)
            if folder.remove():
                lock_of_earlier_releases = self.folder.with_name(f"{self.folder.name}.lock")
                lock_of_earlier_releases.unlink(missing_ok=True)
                return True
        return False


class Cache:
    """The folder in which this machine caches downloaded revisions.

    Args:
        path: The folder; by default ``ringkv/models`` in the user's cache folder.
    """

    def __init__(self, path: str | os.PathLike[str] | None) -> None:
        self._given = path

    @cached_property
    def _path(self) -> Path:  # lazy, because not every user has a home directory
        return user_path(self._given) if self._given else cache_folder() / "models"

    def folder_of(self, model: str, revision: Revision) -> Path:
        """Return the cache folder for a revision, whether or not it exists."""
        return self.folder_of_model(model) / _name_of(revision)

    def folder_of_model(self, model: str) -> Path:
        """Return the folder that contains the copies of a model."""
        parts = [part if part.strip(".") else part.replace(".", "%2E") for part in model.split("/")]
        return self._path.joinpath(*parts)

    def most_alike(self, model: str, revision: Revision) -> list[Path]:
        """Return the cache folders that a revision's download can most likely reuse data from.

        These are the revision's own folder and the most recently used other copy of the model.
        """
        own = self.folder_of(model, revision)
        others = [each for each in own.parent.glob("*-*") if _COPY.fullmatch(each.name)]
        last = max((each for each in others if each != own), key=os.path.getmtime, default=own)
        return [own, last]

    def free_bytes(self) -> int:
        """Return the free space on the cache's disk."""
        _, free_bytes = disk_usage(self._path)
        return free_bytes

    def copies(self) -> list[CachedCopy]:
        """Return all model revisions in the cache, the least recently used first."""
        found: dict[Path, CachedCopy] = {}
        for parent, folders, _ in os.walk(self._path):
            for name in sorted(folders):  # a copy sorts after its staging folder, and so wins
                beside = _STAGING_FOLDER.fullmatch(name)
                if not beside and not _is_copy(Path(parent, name)):
                    continue
                folders.remove(name)
                folder = Path(parent, beside[1] if beside else name)
                filled = read_list(list_of(folder)) or Filled()
                model = filled.model or unquote(Path(parent).relative_to(self._path).as_posix())
                with suppress(OSError):  # another process is removing it
                    unused_s = time.time() - Path(parent, name).stat().st_mtime
                    found[folder] = CachedCopy(folder, model, filled.cluster, unused_s)
        return sorted(found.values(), key=lambda copy: -copy.unused_s)

    def complete_copy(self, model: str, number: int | str | None, cluster: str) -> Path | None:
        """Return the folder of a complete cached copy of a model revision; None if there is none.

        This does not contact the cluster.

        Args:
            model: The name of the model.
            number: The number of the revision; None for the most recently used revision.
            cluster: The id of the cluster that the copy must come from; empty for any cluster.

        Raises:
            BadRequest: `cluster` is empty, and the cache has matching copies from several clusters.
        """
        copies = [
            copy
            for copy in self.copies()
            if copy.model == model
            and copy.cluster
            and cluster in ("", copy.cluster)
            and (number is None or copy.folder.name.startswith(f"{number}-"))
        ]
        if len({copy.cluster for copy in copies}) > 1:
            folders = ", ".join(str(copy.folder) for copy in copies)
            raise BadRequest(f"these copies are from different clusters; choose one: {folders}")
        for copy in reversed(copies):
            whole = (read_list(list_of(copy.folder)) or Filled()).whole
            if whole and Folder(copy.folder).has_only(whole, set()):
                return copy.folder
        return None


def _is_copy(folder: Path) -> bool:
    """Return whether a folder in the cache holds one downloaded revision of a model."""
    if not _COPY.fullmatch(folder.name):
        return False
    with suppress(OSError):  # another process is removing it
        # Revision folders have names like "1-0123abcd", but a model can have such a name too.
        # Downloads put hidden files, such as the manifest, next to each revision's folder. So a
        # model's folder has these hidden files inside it, whereas a revision's has them beside it.
        return exists(list_of(folder)) or not any(folder.rglob(".[0-9]*-*.ringkv*"))
    return False


def _name_of(revision: Revision) -> str:
    return f"{revision.number}-{revision.files_id[:8]}"
