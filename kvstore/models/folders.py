"""A folder that holds the files of one revision, and switches to another revision atomically.

A download collects the files in a staging folder, and verifies their digests. Then the two folders
are swapped in one step, so a reader sees either the old revision or the new one. A file lock admits
one download at a time. An interrupted download resumes where it stopped.

The manifest ``.NAME.ringkv`` beside the folder lists the downloaded files. Other files belong to
the user and stay. A folder with such files, or one that cannot be swapped (a mount point, or the
working directory), is updated file by file.
"""

import ctypes
import errno
import glob
import hashlib
import os
import shutil
import stat
import sys
import unicodedata
import uuid
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final

import msgspec

from kvstore.errors import BadRequest
from kvstore.models.files import FileInfo, check_names
from kvstore.system.file_locks import LockFile, folder_lock
from kvstore.system.files import (
    MOVES_OPEN_FILES,
    can_be_path,
    change_owner,
    ignores_case,
    replacing,
)
from kvstore.system.paths import exists, is_dir, is_file
from kvstore.system.resources import disk_usage

_INNER_MANIFEST: Final = ".ringkv"
"""The name of the manifest inside a folder, for when it cannot be written beside the folder."""

_AT_FDCWD: Final = -100
_RENAME_EXCHANGE: Final = 2
_NO_EXCHANGE: Final = (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP)
"""Errors of file systems that cannot exchange two folders, such as NFS."""


class Filled(msgspec.Struct):
    """The manifest of a model folder: a record of the files that were downloaded into it.

    Attributes:
        files: The names of the files.
        cluster: The id of the cluster that the files come from.
        model: The name of the model; empty if an earlier release wrote the manifest.
        whole: The name, size and digest of every file of the revision. Empty if the folder has only
            some of these files, or if an earlier release wrote the manifest.
    """

    files: set[str] = set()
    cluster: str = ""
    model: str = ""
    whole: list[FileInfo] = []


class Folder:
    """The target folder of a download, with its manifest, lock file and staging folders.

    Args:
        path: The folder, which need not exist.

    Raises:
        NotADirectoryError: the path exists, but is not a folder.
    """

    def __init__(self, path: Path) -> None:
        self._path = Path(os.path.realpath(path))  # so a symlink to the folder is not replaced
        if exists(self._path) and not is_dir(self._path):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(path))
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._is_unswappable = _is_mounted(self._path) or (
            exists(self._path) and not os.access(self._path.parent, os.W_OK)
        )
        self._manifest = (
            self._path / _INNER_MANIFEST if self._is_unswappable else list_of(self._path)
        )
        self._staging = self._manifest
        self.lock = LockFile(self._beside("lock"), is_required=False)
        """A process must hold this lock to change the folder."""

    def _beside(self, suffix: str) -> Path:
        return self._manifest.with_name(f"{self._manifest.name}.{suffix}")

    def remove_lock(self) -> None:
        """Delete the folder's lock file. Call this while still holding the lock.

        Does nothing on Windows, which cannot delete an open file.
        """
        if MOVES_OPEN_FILES:
            with suppress(OSError):
                self._beside("lock").unlink()

    def read_list(self) -> Filled | None:
        """Read the folder's manifest, which lists the files that were downloaded into it.

        If the manifest is missing or unreadable, the result is an empty manifest for a folder
        without files, and None for a folder with files.
        """
        return read_list(self._manifest) or (None if _files_in(self._path) else Filled())

    def has_only(self, infos: Sequence[FileInfo], others: set[str]) -> bool:
        """Return whether the folder is up to date, with all wanted files intact and no stale ones.

        Args:
            infos: The wanted files.
            others: Names of files from earlier downloads that must be removed.
        """
        copies = [Copy(info, self._path) for info in infos]
        return (
            not any(is_file(self._path / name) for name in others)
            and all(copy.has_size() for copy in copies)
            and all(copy.is_complete() for copy in copies)
        )

    def restore_modes(self, infos: Sequence[FileInfo]) -> None:
        """Make each file executable that was executable when it was published. Ignore errors."""
        for info in infos:
            Copy(info, self._path).set_mode()

    def note(self, filled: Filled) -> None:
        """Write `filled` as the manifest of a folder that already has all its files.

        Nothing is written if the manifest is up to date. Write errors are ignored.
        """
        if read_list(self._manifest) != filled:
            with suppress(OSError):
                self._write_manifest(filled)

    def begin(self, files_id: str, infos: Sequence[FileInfo], kept: set[str]) -> int:
        """Create the staging folder for downloading a revision, and remove older staging folders.

        Args:
            files_id: The id of the revision.
            infos: The files to download.
            kept: Names of previously downloaded files that will stay in the target folder.

        Returns:
            The additional disk space that the download needs, in bytes.

        Raises:
            BadRequest: two file names differ only in case, and this file system ignores case.
        """
        self._staging = self._beside(files_id[:8])
        self._remove_staging(but=self._staging)
        self._staging.mkdir(exist_ok=True)
        clash = _differing_in_case([*kept, *(info.name for info in infos)])
        if clash and ignores_case(self._staging):
            self._remove_staging()
            raise BadRequest(f"{clash[0]!r} and {clash[1]!r} would be one file on this disk")
        missing = [info for info in infos if not Copy(info, self._path).has_size()]
        return sum(max(0, info.size - Copy(info, self._staging).size()) for info in missing)

    def check_room(self, size: int) -> None:
        """Abandon the download unless the disk has ``size`` free bytes.

        Raises:
            OSError: the disk is too full.
        """
        _, free_bytes = disk_usage(self._staging)
        if free_bytes < size:
            self._remove_staging()
            raise OSError(errno.ENOSPC, f"there is no room for {size:,} bytes", str(self._path))

    def copy_of(self, info: FileInfo) -> Copy:
        """Return the object through which a model file is downloaded into the staging folder.

        If the destination folder already has an identical file, that file is linked or copied into
        the staging folder, so that nothing needs to be downloaded.
        """
        copy = Copy(info, self._staging)
        present = Copy(info, self._path)
        if not copy.has_size() and present.has_size() and present.is_complete():
            copy.link_or_copy(present)
        return copy

    def finish(
        self, infos: Sequence[FileInfo], others: set[str], kept: set[str], filled: Filled
    ) -> None:
        """Complete a download: replace the files in the target folder with the staged ones.

        Args:
            infos: The files that have been fully downloaded to the staging folder.
            others: Names of previously downloaded files to remove from the target folder.
            kept: Names of previously downloaded files to leave in the target folder.
            filled: The target folder's new manifest (its list of downloaded files).

        Raises:
            BadRequest: two names refer to the same file on this file system.
        """
        names = {info.name for info in infos}
        if sum(is_file(path) for path in self._staging.rglob("*")) < len(names):
            self._remove_staging()
            raise BadRequest(f"two files of the revision would be one file in {self._path}")
        for info in infos:
            Copy(info, self._staging).set_mode()
        # List both the old and the new files first, in case the replacement is interrupted.
        self._write_manifest(Filled(names | others | kept, filled.cluster, filled.model))
        if self._is_unswappable or self._is_in_use() or self._has_other_files(names | others):
            self._replace_files(names, others)
        else:
            self._replace()
        self._write_manifest(filled)
        self._remove_staging()

    def remove(self) -> bool:
        """Delete the model folder and its manifest; return False if the folder is in use.

        It is in use, and is kept, while any process holds its lock through a `HeldCopy`.
        """
        self._remove_staging()
        with suppress(FileNotFoundError), folder_lock(self._path, shared=False) as is_free:
            if not is_free:
                return False
            self._path.rename(self._beside("old"))  # so no reader sees a partly deleted copy
        self._remove_staging()
        self._manifest.unlink(missing_ok=True)
        return True

    def _remove_staging(self, but: Path | None = None) -> None:
        """Remove all staging folders except ``but``."""
        for path in self._manifest.parent.glob(f"{glob.escape(self._manifest.name)}.*"):
            if is_dir(path) and path != but:
                shutil.rmtree(path)

    def _write_manifest(self, what: Filled) -> None:
        new = self._beside(f"{uuid.uuid4().hex}.new")  # unique, as `note` runs without the lock
        with replacing(self._manifest, temporary=new) as file:
            file.write(msgspec.json.encode(what))

    def _is_in_use(self) -> bool:
        """Return whether a reader has locked the folder, or our working directory is inside it."""
        with suppress(FileNotFoundError), folder_lock(self._path, shared=False) as is_free:
            return not is_free or Path.cwd().is_relative_to(self._path)
        return False

    def _has_other_files(self, names: set[str]) -> bool:
        return not _files_in(self._path) <= names

    def _replace(self) -> None:
        """Swap the target folder with the staging folder, atomically where that is supported."""
        try:
            present = self._path.stat()
        except FileNotFoundError:
            self._staging.rename(self._path)
            return
        with suppress(OSError):  # not every file system has modes and owners
            self._staging.chmod(present.st_mode & 0o7777)
            change_owner(self._staging, present.st_uid, present.st_gid)
        try:
            _exchange(self._staging, self._path)
        except OSError as error:
            if error.errno not in _NO_EXCHANGE:
                raise
            old = self._beside("old")
            self._path.rename(old)
            self._staging.rename(self._path)
            shutil.rmtree(old)

    def _replace_files(self, names: Iterable[str], old: Iterable[str]) -> None:
        """Delete the ``old`` files, and move ``names`` in from the staging folder one by one.

        Raises:
            BadRequest: a file's path is taken by a folder, or a symlink leads out of the target.
        """
        for name in [*names, *old]:
            if not (self._path / name).parent.resolve().is_relative_to(self._path):
                raise BadRequest(f"{self._path / name} is below a link to another folder")
        for name in old:
            if is_file(self._path / name):
                (self._path / name).unlink()
            for parent in list(Path(name).parents)[:-1]:
                with suppress(OSError):  # it has other files
                    (self._path / parent).rmdir()
        for name in names:
            target = self._path / name
            if is_dir(target):
                raise BadRequest(
                    f"{target} is a folder with other files, but the revision has a file of that"
                    " name"
                )
            target.parent.mkdir(parents=True, exist_ok=True)
            (self._staging / name).replace(target)


class Copy:
    """The local file into which one file of a model revision is downloaded.

    Data is only appended, so an interrupted download can resume.

    Raises:
        BadRequest: the file name is not valid on this operating system.
    """

    def __init__(self, info: FileInfo, folder: Path) -> None:
        if not can_be_path(info.name):
            raise BadRequest(
                f"{info.name!r:.200} cannot be the name of a file on Windows: publish the revision "
                "with another name for it"
            )
        self._info = info
        self._path = folder / info.name

    def size(self) -> int:
        """Return the present size of the file; 0 if it is missing."""
        return self._path.stat().st_size if self._is_file() else 0

    def has_size(self) -> bool:
        """Return whether the local file exists, and has the same size as the published file."""
        return self._is_file() and self.size() == self._info.size

    def is_complete(self) -> bool:
        """Return whether the local file exists, and has the same SHA-256 as the published file."""
        if not self._is_file():
            return False
        with self._path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest() == self._info.sha256

    def link_or_copy(self, other: Copy) -> None:
        """Fill this file by hard-linking the complete file ``other``, or else by copying it."""
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._path.unlink(missing_ok=True)
        try:
            self._path.hardlink_to(other._path)
        except OSError:  # the file system has no links
            shutil.copyfile(other._path, self._path)

    def begin(self, *, resume: bool) -> int:
        """Create the file if needed, and return the offset at which the download continues.

        Without ``resume``, existing data is discarded and the offset is 0.
        """
        self._path.parent.mkdir(parents=True, exist_ok=True)
        if not resume:
            self._path.unlink(missing_ok=True)
        self._path.touch()
        return self._path.stat().st_size

    def append(self, piece: bytes) -> None:
        """Append downloaded bytes to the file."""
        with self._path.open("ab") as file:
            file.write(piece)

    def end(self) -> bool:
        """Fsync the file, and return whether it has the published digest."""
        with self._path.open("ab") as file:  # on Windows, fsync needs write access
            os.fsync(file.fileno())
        return self.is_complete()

    def set_mode(self) -> None:
        """Make the local file executable if the published file was executable. Ignore errors."""
        if not self._info.executable:
            return
        with suppress(OSError):
            mode = self._path.stat().st_mode
            if not mode & stat.S_IXUSR:
                execute_bits = (mode & 0o444) >> 2  # for everybody who may read the file
                self._path.chmod(mode | execute_bits)

    def _is_file(self) -> bool:
        return is_file(self._path) and not self._path.is_symlink()


def list_of(path: Path) -> Path:
    """Return the path of the manifest that lists the files downloaded into the folder `path`.

    The manifest is a hidden file next to the folder, not inside it.
    """
    return path.with_name(f".{path.name}.ringkv")


def read_list(path: Path) -> Filled | None:
    """Read the manifest file at `path`, which lists the files downloaded into a model folder.

    Returns None if the manifest is missing or invalid.
    """
    try:
        found = msgspec.json.decode(path.read_bytes(), type=Filled)
        check_names(found.files | {info.name for info in found.whole})
    except OSError, msgspec.DecodeError, BadRequest:
        return None
    return found


def downloaded_files(folder: Path) -> list[Path]:
    """Return the files that downloads have put into a folder."""
    filled = read_list(list_of(folder.resolve())) or read_list(folder / _INNER_MANIFEST) or Filled()
    return [folder / name for name in sorted(filled.files)]


def _differing_in_case(files: Sequence[str]) -> tuple[str, str] | None:
    """Find two names that collide on a file system that ignores case, as on macOS."""

    def folded(name: str) -> str:
        return unicodedata.normalize("NFD", name.casefold())

    folders = {str(parent) for file in files for parent in PurePosixPath(file).parents}
    names = {folded(folder): folder for folder in folders}
    for file in files:
        if (other := names.setdefault(folded(file), file)) != file:
            return other, file
    return None


def _is_mounted(path: Path) -> bool:
    import psutil  # takes long to load

    return str(path) in {each.mountpoint for each in psutil.disk_partitions(all=True)}


def _files_in(folder: Path) -> set[str]:
    """Return the names of all files in a folder, except the manifest and staged files."""
    found = set()
    for parent, folders, files in os.walk(folder):
        links = [name for name in folders if Path(parent, name).is_symlink()]
        found |= {Path(parent, name).relative_to(folder).as_posix() for name in [*files, *links]}
    return {name for name in found if not name.startswith(_INNER_MANIFEST)}


def _exchange(one: Path, other: Path) -> None:
    """Exchange two folders in one step, as renameat2(2) does; Python has no function for it."""
    rename = None
    if sys.platform == "linux":
        rename = getattr(ctypes.CDLL(None, use_errno=True), "renameat2", None)
    if rename is None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    paths = _AT_FDCWD, os.fsencode(one), _AT_FDCWD, os.fsencode(other)
    if rename(*paths, _RENAME_EXCHANGE) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), str(one), None, str(other))
