"""Resumable uploads and downloads between files and keys, with a progress bar.

A download is written to ``NAME.HASH.part`` beside its target, and renamed when it is complete.
If the target is a device or a pipe, the download is written into it.
An upload saves its position in the user's cache directory.
"""

import hashlib
import os
import re
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

from kvstore.cli.files.bulk import SavedPosition, claimed, regular_file, remove_unclaimed
from kvstore.cli.progress import TransferBar
from kvstore.client import UNCONDITIONAL, Client, ValueReader
from kvstore.client.flows import Ttl
from kvstore.client.outcomes import Entry
from kvstore.errors import BadRequest, SetupError
from kvstore.system.files import cache_folder

PIECE_BYTES: Final = 8 * 1_048_576
_PART: Final = re.compile(r"(.+)\.[0-9a-f]+\.[0-9a-f]+\.[0-9a-f]+\.part", re.DOTALL)


def upload(
    client: Client,
    path: Path,
    key: str | bytes,
    bar: TransferBar,
    *,
    ttl: Ttl = None,
    if_version: str = UNCONDITIONAL,
    content_type: str = "",
    check: Callable[[], None] | None = None,
) -> str:
    """Store the content of a file under a key, and return the key's new version.

    ``check`` is called after the file was sent. If it raises, the key stays as it is.

    Raises:
        BadRequest: the file cannot be opened or read, or it became shorter during the upload.
    """
    try:
        with path.open("rb") as source:
            found = os.fstat(source.fileno())
            size = found.st_size
            name = f"{path.absolute()}\0{key!r}"
            note = _cache() / f"{hashlib.sha256(name.encode(errors='replace')).hexdigest()}.json"
            job = {"file": str(path.absolute()), "key": repr(key), "size": size}
            remembered = SavedPosition(
                note, job | {"changed": found.st_mtime_ns}, str(found.st_ino)
            )
            token = (remembered.recall() or {}).get("token", "")
            target = client.open(
                key,
                "wb",
                ttl=ttl,
                if_version=if_version,
                content_type=content_type,
                resume=token,
                sha256=True,
                size=size,
            )  # not closed after an error: then the upload can be resumed
            source.seek(target.tell())
            bar.begin(path.name, size, target.tell())
            while piece := source.read(PIECE_BYTES):
                target.write(piece)
                bar.advance(len(piece))
                if target.token:
                    remembered.remember({"token": target.token})
            if target.tell() < size:
                raise BadRequest(
                    f"{path} became shorter while it was being read; it was not stored"
                )
            if check is not None:
                check()
            target.close()
            remembered.forget()
            return target.version
    except OSError as error:
        raise BadRequest(f"cannot read {path}: {error.strerror}") from error


class OldParts:
    """The temporary files that interrupted downloads have left. Each folder is listed only once."""

    def __init__(self) -> None:
        self._of_file: defaultdict[Path, list[Path]] = defaultdict(list)
        self._listed: set[Path] = set()

    def remove(self, file: Path) -> None:
        """Delete those of a file that is now complete."""
        if file.parent not in self._listed:
            self._listed.add(file.parent)
            for part in file.parent.glob("*.part"):
                if found := _PART.fullmatch(part.name):
                    self._of_file[file.parent / found[1]].append(part)
        for part in self._of_file.pop(file, ()):
            remove_unclaimed(part)


def download(
    client: Client,
    key: str | bytes,
    path: Path,
    bar: TransferBar,
    old_parts: OldParts | None = None,
    opened: ValueReader | None = None,
) -> int:
    """Write the bytes of a key into a file; return how many there are.

    The downloads of one command share ``old_parts``. ``opened`` is the key, if it is already open.

    Raises:
        FileNotFoundError: there is no such key.
        BadRequest: the file cannot be written.
    """
    with opened or client.open(key, "rb") as source:
        size = source.seek(0, os.SEEK_END)
        try:
            file = regular_file(path)
            if file is None:
                with path.open("wb") as target:
                    _copy(source, target, 0, bar, path.name, size)
                return size
            part = file.with_name(file.name + _part_suffix(key, source.entry))
            with claimed(part):
                with part.open("ab") as target:
                    done = target.tell()
                    if done > size:
                        target.truncate(0)
                        done = 0
                    _copy(source, target, done, bar, path.name, size)
                part.replace(file)
        except OSError as error:
            raise BadRequest(f"cannot write {path}: {error.strerror}") from error
        (old_parts or OldParts()).remove(file)
    return size


def _part_suffix(key: str | bytes, entry: Entry) -> str:
    """Return the suffix of the temporary file for a download of this value (see `_PART`)."""
    # A version does not identify a value: other keys can have the same one, and a rollback of the
    # cluster assigns it again. For a large value, `entry.value` has its size and any SHA-256.
    digest = hashlib.sha256(repr((key, entry.version, entry.value)).encode()).hexdigest()
    return f".{digest[:4]}.{digest[4:8]}.{digest[8:12]}.part"


def _copy(
    source: BinaryIO, target: BinaryIO, begin: int, bar: TransferBar, name: str, size: int
) -> None:
    source.seek(begin)
    bar.begin(name, size, begin)
    while piece := source.read(PIECE_BYTES):
        target.write(piece)
        bar.advance(len(piece))


def _cache() -> Path:
    """Return the directory that holds the resume tokens of uploads, creating it if possible.

    The returned path may be unusable, for example if the user has no home directory. That is not an
    error, because an upload works without a saved token; it just cannot be resumed.
    """
    try:
        directory = cache_folder()
    except SetupError:  # this user has no home
        return Path(os.devnull)
    with suppress(OSError):
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    return directory
