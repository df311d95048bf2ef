# Generated from kvstore/models/aio/downloads.py by scripts/generate_sync_client.py.
"""Copies revisions to this machine, and removes copies that are no longer needed."""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from filelock import FileLock

from kvstore.client.lowlevel import cluster_id_of
from kvstore.errors import CorruptValue, SetupError
from kvstore.models.cache import Cache
from kvstore.models.files import FileInfo, Progress, Progressing, no_such_file
from kvstore.models.folders import Folder, downloaded_files
from kvstore.models.index import Index, NoSuchRevision, Revision
from kvstore.models.nearby import Nearby
from kvstore.models.sync.reader import damaged
from kvstore.models.sync.records import Records
from kvstore.models.sync.window import TIMEOUT_S, Window
from kvstore.system import can_be_path

if TYPE_CHECKING:
    from collections.abc import Iterator

    from kvstore.client import Client
    from kvstore.models.folders import Copy
    from kvstore.models.parts import Part

_UNUSED_S: Final = 3_600.0
"""A download removes copies of removed revisions that nobody has asked for in this time. A program
may still be reading younger ones."""


class Downloads:
    """The copies of one machine; `Registry` describes what they promise.

    Args:
        client: A client of the cluster.
        cache: The folder for shared copies; None for the default one.
    """

    def __init__(self, client: Client, cache: str | os.PathLike[str] | None) -> None:
        self._client = client
        self._records = Records(client)
        self._cache = Cache(cache)

    def download(
        self,
        name: str,
        number: int | str | None,
        to: str | os.PathLike[str] | None,
        file: str | None,
        progress: Progress | None,
    ) -> Path:
        """Copy a revision, or one file of it, into a folder; return the folder or the file."""
        index = self._records.index(name)
        files_id = index.find(number).files_id
        with self._records.user_of(files_id):
            index = self._records.index(name)
            revision = next((r for r in index.revisions if r.files_id == files_id), None)
            if revision is None:
                raise NoSuchRevision("this revision was removed just now")
            infos = self._records.files(revision)
            if file is not None:
                infos = [info for info in infos if info.name == file]
                if not infos:
                    raise no_such_file(file, name, revision.number)
            target = self._cache.folder_of(name, revision) if to is None else Path(to)
            nearby = Nearby(self._nearby_files(name, revision, target))
            self._update(target, index, revision, infos, nearby, progress, is_whole=file is None)
        if to is None:
            os.utime(target)
            self._clean(name, unused_s=_UNUSED_S)
        return target if file is None else target / file

    def clean(self, limit: int | None) -> list[Path]:
        """Remove copies of removed revisions, and others until so many bytes are left."""
        removed = self._clean()
        if limit is not None:
            copies = self._cache.copies()
            sizes = [copy.size() for copy in copies]
            for at, copy in enumerate(copies):
                if sum(sizes) > limit and copy.remove():
                    sizes[at] = 0
                    removed.append(copy.folder)
        return removed

    def _clean(self, name: str | None = None, unused_s: float = 0.0) -> list[Path]:
        """Remove copies of revisions that the store has no more.

        Args:
            name: Only copies of this model, and only those that are known to be of this cluster.
            unused_s: Only copies that nobody asked for in so many seconds.
        """
        removed = []
        copies = self._cache.copies()
        for copy in copies:
            if copy.cluster != self._cluster and (name is not None or copy.cluster):
                continue
            if name not in (None, copy.model) or copy.unused_s < unused_s:
                continue
            index = self._records.index(copy.model)
            if not any(map(copy.is_of, index.revisions)) and copy.remove():
                removed.append(copy.folder)
        return removed

    def _update(
        self,
        target: Path,
        index: Index,
        revision: Revision,
        infos: list[FileInfo],
        nearby: Nearby,
        progress: Progress | None,
        *,
        is_whole: bool,
    ) -> None:
        """Make sure that a folder has these files, and if they are all, nothing of others."""
        folder = Folder(target)
        others = self._others(folder, index, infos)
        unwanted = others if is_whole else set[str]()
        if folder.has_only(infos, unwanted):
            return
        with FileLock(folder.lock):
            others = self._others(folder, index, infos)  # another process may have changed it
            unwanted = others if is_whole else set[str]()
            if not folder.has_only(infos, unwanted):
                done = Progressing(progress, sum(info.size for info in infos))
                folder.begin(revision.files_id, infos)
                layout = self._records.layout(revision, infos)
                for info in infos:
                    self._copy(info, layout[info.name], nearby, folder, done)
                kept = others - unwanted
                folder.finish(infos, unwanted, kept, self._cluster)
            folder.remove_lock()

    def _others(self, folder: Folder, index: Index, infos: list[FileInfo]) -> set[str]:
        """Return names of other files that downloads have put into a folder."""
        filled = folder.read_list()
        if filled is not None:
            names = filled.files
        else:  # an earlier release may have filled it
            names = self._records.file_names(index.revisions)
            names |= {f"{name}.partial" for name in names}
        return set(filter(can_be_path, names)) - {info.name for info in infos}

    def _nearby_files(self, name: str, revision: Revision, target: Path) -> Iterator[Path]:
        """Find the files on this machine that are most likely to have parts of a revision."""
        folders = [target]
        with suppress(SetupError, OSError):  # a download to a given folder needs no cache
            folders += self._cache.most_alike(name, revision)
        for folder in dict.fromkeys(folders):
            yield from downloaded_files(folder)

    def _copy(
        self, info: FileInfo, parts: list[Part], nearby: Nearby, folder: Folder, done: Progressing
    ) -> None:
        """Make the new copy of a file.

        Raises:
            CorruptValue: the file in the store differs from the file that was published.
        """

        def append(data: bytes) -> None:
            copy.append(data)
            done.advance(len(data))

        copy: Copy = folder.copy_of(info)
        if copy.is_complete():
            done.advance(info.size)
            return
        for resume in (True, False):  # what is left of an earlier download may be damaged
            skip = copy.begin(resume=resume)
            done.advance(skip)
            with Window(append) as window:
                for part in parts:
                    if skip < part.size:
                        found = nearby.read(part)
                        read = partial(self._rest_of, part, found, skip, check=not resume)
                        window.start(read, part.size)
                    skip = max(0, skip - part.size)
            if copy.end():
                return
            done.advance(-copy.size())
        raise CorruptValue(f"the file {info.name!r} is not as it was published: publish it again")

    def _rest_of(self, part: Part, found: bytes | None, skip: int, *, check: bool) -> bytes:
        """Return a part without its first bytes; fetch it unless it was found on this machine.

        The digest of the whole file is enough to notice damage. With `check` this says where it is.
        """
        if found is not None:
            return found[skip:]
        try:
            with self._client.open(part.key, timeout=TIMEOUT_S) as value:
                value.seek(part.offset + skip)
                data = value.read(part.size - skip)
        except FileNotFoundError:
            raise damaged(part) from None
        if check and part.sha256 not in ("", hashlib.sha256(data).hexdigest()):
            raise damaged(part)
        return data

    @property
    def _cluster(self) -> str:
        return cluster_id_of(self._client)
