"""Keys as binary files, for libraries that read and write files."""

import errno
import io
from collections.abc import Iterator, Mapping
from contextlib import suppress
from types import TracebackType
from typing import Any, Final

from kvstore.client import flows
from kvstore.client.core import ClientCore
from kvstore.client.driver import Driver
from kvstore.client.exchange import Flow
from kvstore.client.large_values.appending import Appending
from kvstore.client.large_values.downloads import Content, Reading
from kvstore.client.large_values.writing import Writing, size_of, stream_of
from kvstore.client.outcomes import Entry, Key, LargeValue, entry_of, shown
from kvstore.cluster.records import is_manifest
from kvstore.errors import BadRequest, KVError, WrongType

MODES: Final = ("rb", "wb", "xb", "ab")

BUFFER_BYTES: Final = 65_536
"""Smaller reads are served from a buffer of this size. Larger ones are copied once, into the memory
of the caller."""


class _RawContent(io.RawIOBase):
    """The content of a large value as an unbuffered file."""

    def __init__(self, content: Content, driver: Driver, timeout_s: float) -> None:
        self._reading = Reading(content, timeout_s)
        self._driver = driver
        self._at = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        size = self._reading.content.size
        base = {io.SEEK_SET: 0, io.SEEK_CUR: self._at, io.SEEK_END: size}[whence]
        if base + offset < 0:
            raise ValueError(f"negative seek position: {base + offset}")
        self._at = base + offset
        return self._at

    def tell(self) -> int:
        return self._at

    def readinto(self, buffer: Any, /) -> int:
        target = memoryview(buffer).cast("B")
        found = self._driver.run(self._reading.at(self._at))
        size = min(len(found), len(target))
        target[:size] = found[:size]
        self._at += size
        return size

    def readall(self) -> bytes:
        whole = io.BytesIO()  # its `getvalue` makes no copy
        while found := self._driver.run(self._reading.at(self._at)):
            self._at += whole.write(found)
        return whole.getvalue()


class ValueReader(io.BufferedReader):
    """The value of a key as a file. Its content stays the same if the key is overwritten.

    Made by `Client.open`.

    Attributes:
        entry: The version, expiry and content type of the value, as `get_entry` returns them.
        size: The size of the value in bytes.
    """

    def __init__(self, raw: io.RawIOBase, entry: Entry) -> None:
        super().__init__(raw, BUFFER_BYTES)
        self.entry = entry
        value = entry.value
        self.size: int = value.size if isinstance(value, LargeValue) else len(value)


def bytes_of(entry: Entry, key: Key) -> bytes:
    """Return the bytes of a small value, to be read as a file.

    Raises:
        WrongType: the value is not bytes.
    """
    if type(entry.value) is not bytes:
        kind = type(entry.value).__name__
        raise WrongType(f"key {shown(key)} holds a {kind}, not bytes: read it with get")
    return entry.value


class ValueWriter(io.BufferedIOBase):
    """A writable file whose content becomes the value of a key when the file is closed.

    Made by `Client.open`. The key is left unchanged in two cases:

    - The program never closes the file.
    - The file is closed while an exception is being handled, and that exception was raised after
      the file was opened. `close` then raises the exception again.

    This also holds if a wrapper such as `io.TextIOWrapper` closes the file.

    Attributes:
        version: The version of the new value; empty until it is stored.
        autocommit: If False, `close` does not store the value; a later `commit` does.
    """

    def __init__(self, writing: Writing, driver: Driver, timeout_s: float) -> None:
        self.version = ""
        self.autocommit = True
        self._writing = writing
        self._driver = driver
        self._timeout_s = timeout_s
        self._was_garbage_collected = False
        self._is_abandoned = False

    def writable(self) -> bool:
        """Return True: this file is for writing only."""
        return True

    def seekable(self) -> bool:
        """Return True while the file is empty, although `seek` is never supported.

        This is a workaround for `io.TextIOWrapper`, which writes the byte order mark of UTF-16 and
        UTF-32 only if the file is seekable and empty when it is wrapped.
        """
        return self._writing.size == 0

    def tell(self) -> int:
        """Return the number of bytes in the file so far, including those of a resumed upload."""
        return self._writing.size

    @property
    def token(self) -> str:
        """A token to continue this upload later: pass it to `Client.open` as ``resume``.

        The token is valid for five minutes.
        """
        return self._writing.token

    def write(self, data: Any, /) -> int:
        """Write a bytes-like object completely, and return the number of bytes written."""
        if self.closed:
            raise ValueError("write to a closed file")
        before = self._writing.size
        self._driver.run(self._writing.write(data, self._timeout_s))
        return self._writing.size - before

    def close(self) -> None:
        """Close the file, and store the written bytes as the key's value. A second call is a no-op.

        If `autocommit` is off, the value is stored only by a later `commit`.

        Raises:
            VersionConflict: the file was opened for a conditional write (such as mode "xb"), and
                the key no longer meets that condition.
            Unavailable: the value was not stored.
            OutcomeUnknown: the value may have been stored, or may still be stored later.
        """
        if self.closed:
            return
        if self._was_garbage_collected:
            self.abandon()
        elif (failure := self._writing.failure()) is not None:
            self.abandon()
            raise failure
        else:
            super().close()
            if self.autocommit:
                self.commit()

    def commit(self) -> None:
        """Store the bytes written to this file as the key's value.

        Call this after `close` if `autocommit` is off. It does nothing while the file is open, or
        after `abandon` has discarded its content.
        """
        if self.closed and not self._is_abandoned:
            try:
                self.version = self._driver.run(self._writing.finish(self._timeout_s))
            except BaseException:
                self.abandon()
                raise

    def abandon(self) -> None:
        """Close the file and leave the key as it was."""
        super().close()
        if not self.version and not self._is_abandoned:
            self._is_abandoned = True
            with suppress(KVError):  # on failure, the nodes expire the upload later
                self._driver.run(self._writing.abandon(self._timeout_s))

    discard = abandon
    """fsspec calls this at the end of a transaction that has failed."""

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if exc_type is None:
            self.close()
        else:
            self.abandon()

    def _dealloc_warn(self, wrapper: object) -> None:
        """Mark the file as never closed by the user, so that `close` stores nothing.

        An `io` wrapper calls this when it is garbage collected while still open.
        """
        self._was_garbage_collected = True

    def __del__(self) -> None:
        """Close without storing anything: a file that was never closed may be incomplete."""
        super().close()


ValueFile = ValueReader | ValueWriter


def open_value(
    driver: Driver, key: Key, mode: str, timeout: float | None, options: Mapping[str, Any]
) -> ValueFile:
    """Open a key's value as a binary file, for reading or writing. Implements `Client.open`."""
    deadline = driver.deadline(timeout)
    timeout_s = deadline - driver.core.now()
    found = driver.run(opened(driver.core, key, mode, deadline, options))
    if isinstance(found, Writing):
        return ValueWriter(found, driver, timeout_s)
    entry = entry_of(found, key)
    if is_manifest(found):
        content = Content(driver.core, key, found)
        return ValueReader(_RawContent(content, driver, timeout_s), entry)
    return ValueReader(io.BytesIO(bytes_of(entry, key)), entry)  # type: ignore[arg-type]


def put_stream(
    driver: Driver,
    key: Key,
    value: Any,
    operation_id: str | None,
    timeout: float | None,
    **options: Any,
) -> str:
    """Store the content of a file or an iterator as a key's value, and return its version.

    Implements `Client.put` for such values.
    """
    stream = stream_of(value)
    if not isinstance(stream, Iterator):
        raise BadRequest("an asynchronous iterator needs a client from connect_async")
    deadline = driver.deadline(timeout)
    writing = Writing(driver.core, key, size=size_of(value), **options)
    if operation_id is not None:
        known = driver.run(flows.settle(driver.core, deadline, key, operation_id))
        if known is not None:
            return known
    with ValueWriter(writing, driver, deadline - driver.core.now()) as file:
        for piece in stream:
            file.write(piece)
    return file.version


def opened(
    core: ClientCore, key: Key, mode: str, deadline: float, options: Mapping[str, Any]
) -> Flow[Writing | bytes]:
    """Open a key as a file: return its stored record for mode "rb", and otherwise a writer.

    Raises:
        BadRequest: `mode` is not one of `MODES`, or `options` are given with "rb" or "ab".
        FileNotFoundError: the key does not exist, and the mode is "rb".
        FileExistsError: the key exists, and the mode is "xb".
    """
    if mode not in MODES:
        raise BadRequest(f"mode must be one of {MODES}, not {mode!r:.40}")
    if mode in ("rb", "ab") and options:
        raise BadRequest(f"{', '.join(options)}: not allowed when reading or appending")
    if mode == "wb":
        given = dict(options)
        token = given.pop("resume", "")
        writing = Writing(core, key, **given)
        if token:
            yield from writing.resume(token, deadline - core.now())
        return writing
    record = yield from flows.find(core, deadline, key)
    if record is None:
        if mode == "rb":
            raise FileNotFoundError(errno.ENOENT, "There is no such key", key)
        return Writing(core, key, if_absent=True, **options)
    if mode == "xb":
        raise FileExistsError(errno.EEXIST, "The key already exists", key)
    if mode == "ab":
        if not is_manifest(record):
            bytes_of(entry_of(record, key), key)
        return Appending(core, key, record)
    return record
