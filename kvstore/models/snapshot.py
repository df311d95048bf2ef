"""The files of a revision as they were when `publish` began, while a trainer may go on writing.

- Weights are too large to copy. If their size or modification time changes, the revision could mix
  two checkpoints, so it is refused.
- Other small files, such as a heartbeat or a configuration, are copied into memory at the start.
- Other large files, such as a log, are read up to their size at the start, and these bytes must
  still have the same digest. So they may grow.

A file that is replaced by a rename after it was opened is still read whole, so that is no change.
Files in the store follow the same rules, with their version in place of size and modification time.
"""

import hashlib
import logging
import os
from collections.abc import Mapping
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from typing import BinaryIO, Final

from kvstore.client import ValueReader
from kvstore.errors import BadRequest
from kvstore.models.files import Source
from kvstore.models.stored import StoredFile
from kvstore.models.weights import HEAD_BYTES, may_be_weights

log = logging.getLogger(__name__)

COPY_BYTES_MAX: Final = 1_048_576
"""Maximum size of a file that a snapshot copies into memory."""

_ALL_COPIES_BYTES_MAX: Final = 64 * COPY_BYTES_MAX
"""Memory limit for all file copies of a snapshot. Each file gets an equal share."""


class Snapshot:
    """The state of the files when `publish` began, used to detect changes during the upload.

    Attributes:
        sizes: The size in bytes of each file at the start, by its name.
        weights: The names of the files that may be weights.
    """

    def __init__(self, files: Mapping[str, Source]) -> None:
        self.sizes: dict[str, int] = {}
        self.weights: set[str] = set()
        self._paths = {name: file for name, file in files.items() if isinstance(file, Path)}
        self._stored = {name: file for name, file in files.items() if isinstance(file, StoredFile)}
        self._copies = {name: file for name, file in files.items() if isinstance(file, bytes)}
        self._stats: dict[str, os.stat_result] = {}
        self._versions: dict[str, str] = {}
        self._digests: dict[str, str] = {}
        copy_bytes_max = min(COPY_BYTES_MAX, _ALL_COPIES_BYTES_MAX // len(files))
        for name in files:
            self._add(name, copy_bytes_max)

    def _add(self, name: str, copy_bytes_max: int) -> None:
        with self.open(name) as source:
            if name in self._paths:
                self._stats[name] = os.fstat(source.fileno())
                size = self._stats[name].st_size
            elif isinstance(source, ValueReader):
                self._versions[name] = source.entry.version
                size = source.size
            else:
                size = len(self._copies[name])
            head = source.read(min(size, HEAD_BYTES))
            if may_be_weights(name, head):
                self.weights.add(name)
            elif name not in self._copies and size <= copy_bytes_max:
                self._copies[name] = head + source.read(size - len(head))
                size = len(self._copies[name])
            elif name not in self._copies:
                self._digests[name] = _digest_of_start(source, size)
        self.sizes[name] = size

    def open(self, name: str) -> BinaryIO:
        """Open a file for reading, from its in-memory copy if there is one."""
        if name in self._copies:
            return BytesIO(self._copies[name])
        try:
            if name in self._stored:
                return self._stored[name].open()
            return self._paths[name].open("rb")
        except FileNotFoundError:
            raise changed(name) from None

    def is_executable(self, name: str) -> bool:
        """Return whether the file `name` had its owner's execute permission bit set."""
        return name in self._stats and bool(self._stats[name].st_mode & 0o100)

    def check(self, name: str, source: BinaryIO, sha256: str) -> None:
        """Raise `BadRequest` if the file `name`, just read for upload, differs from the snapshot.

        The check depends on what the snapshot recorded when publishing began:

        - A file that is held in memory cannot change, and needs no check.
        - For a weights file, the snapshot has no digest, only the size and modification time, or
          the version. They are compared with those of `source`, the open file.
        - For any other file, the snapshot has a digest. It is compared with `sha256`, the digest of
          the bytes that were read.
        """
        if name in self._digests:
            is_same = sha256 == self._digests[name]
        elif isinstance(source, ValueReader):
            is_same = source.entry.version == self._versions[name]
        else:
            is_same = name in self._copies or self._is_unchanged(name, os.fstat(source.fileno()))
        if not is_same:
            raise changed(name)

    def check_all(self) -> None:
        """Raise `BadRequest` if a weights file was modified in place since publishing began.

        Call this after the last upload. If a trainer has overwritten weights in the meantime, the
        revision could mix two checkpoints. A change to any other file only logs a warning.
        """
        others = []
        # Deleting a weights file, or renaming another file over it, is allowed: neither changes the
        # content of the original file, which the upload has read.
        for name, path in self._paths.items():
            with suppress(FileNotFoundError):
                now = path.stat()
                if self._is_unchanged(name, now):
                    continue
                if name not in self.weights and not self._has_become_weights(name):
                    # The original content was uploaded: from memory, or verified by `check`.
                    others.append(name)
                elif os.path.samestat(self._stats[name], now):
                    raise changed(name)
        for name, file in self._stored.items():
            with suppress(FileNotFoundError), file.open() as source:
                if source.entry.version == self._versions[name]:
                    continue
                if name in self.weights:
                    raise changed(name)
                others.append(name)
        for name in others:
            log.warning("%r changed during the upload, and is published as it was before", name)

    def _has_become_weights(self, name: str) -> bool:
        """Return whether a file that was empty when publishing began now looks like weights.

        A trainer may have created a weights file, but not written to it yet. Unless its name shows
        that it holds weights, such an empty file is not recognised at the start. So this method
        tests it again with `may_be_weights`, now that it may have content.
        """
        if self.sizes[name]:
            return False
        with self._paths[name].open("rb") as source:
            return may_be_weights(name, source.read(HEAD_BYTES))

    def _is_unchanged(self, name: str, now: os.stat_result) -> bool:
        before = self._stats[name]
        return (now.st_size, now.st_mtime_ns) == (before.st_size, before.st_mtime_ns)


def _digest_of_start(source: BinaryIO, size: int) -> str:
    """Return the SHA-256 of the first ``size`` bytes of a file."""
    digest = hashlib.sha256()
    source.seek(0)
    for start in range(0, size, COPY_BYTES_MAX):
        digest.update(source.read(min(COPY_BYTES_MAX, size - start)))
    return digest.hexdigest()


def changed(name: str) -> BadRequest:
    """Return the error for a file that changed while it was being published."""
    return BadRequest(
        f"{name!r} changed while it was published, so there is no new revision: publish again "
        "when it is saved, or leave it out with --exclude"
    )
