"""The files of `files`, for an event loop: the same methods, to be awaited."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Coroutine, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Self

from kvstore.client import flows
from kvstore.client.large_values.downloads import Content, Reading
from kvstore.client.large_values.files import bytes_of, opened
from kvstore.client.large_values.writing import Writing, size_of, stream_of
from kvstore.client.outcomes import entry_of
from kvstore.cluster.records import is_manifest
from kvstore.errors import KVError

if TYPE_CHECKING:
    from collections.abc import Generator, Mapping
    from types import TracebackType

    from kvstore.client.async_driver import AsyncDriver
    from kvstore.client.outcomes import Key

_CLOSED: Final = "this file is closed"
_END: Final = object()


class AsyncValueReader:
    """The value of a key as a file. Its content stays the same if the key is overwritten.

    Made by `AsyncClient.open`.

    Attributes:
        entry: The version, expiry and content type of the value, as `get_entry` returns them.
        size: The size of the value in bytes.
    """

    def __init__(self, driver: AsyncDriver, key: Key, record: bytes, timeout_s: float) -> None:
        self.entry = entry_of(record, key)
        self._driver = driver
        self._reading: Reading | None = None
        self._small = b""
        if is_manifest(record):
            content = Content(driver.core, key, record)
            self._reading = Reading(content, timeout_s)
            self.size = content.size
        else:
            self._small = bytes_of(self.entry, key)
            self.size = len(self._small)
        self.closed = False
        self._at = 0

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    async def read(self, size: int = -1, /) -> bytes:
        """Read `size` bytes, or fewer at the end of the value. Without a size, read the rest."""
        if self.closed:
            raise ValueError(_CLOSED)
        end = self.size if size is None or size < 0 else min(self.size, self._at + size)
        whole = io.BytesIO()
        while self._at < end:
            self._at += whole.write((await self._next())[: end - self._at])
        return whole.getvalue()

    async def readinto(self, buffer: Any, /) -> int:
        """Read into `buffer` until it is full or the value ends; return the byte count."""
        if self.closed:
            raise ValueError(_CLOSED)
        target = memoryview(buffer).cast("B")
        done = 0
        while done < len(target) and (found := await self._next()):
            piece = found[: len(target) - done]
            target[done : done + len(piece)] = piece
            done += len(piece)
            self._at += len(piece)
        return done

    async def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        """Move the read position as `io.IOBase.seek` does, and return the new absolute position."""
        at = offset + {io.SEEK_SET: 0, io.SEEK_CUR: self._at, io.SEEK_END: self.size}[whence]
        if at < 0:
            raise ValueError(f"negative seek position: {at}")
        self._at = at
        return at

    def tell(self) -> int:
        """Return the position of the next byte."""
        return self._at

    async def close(self) -> None:
        """Close the file, and free its cached bytes."""
        self.closed = True
        self._reading = None
        self._small = b""

    async def _next(self) -> memoryview:
        """Return the next bytes from the current position; empty at the end of the value."""
        if self._reading is None:
            return memoryview(self._small)[self._at :]
        return await self._driver.run(self._reading.at(self._at))


class AsyncValueWriter:
    """A writable file whose content becomes the value of a key when the file is closed.

    Made by `AsyncClient.open`. The key is left unchanged in two cases:

    - The program never closes the file.
    - The file is closed while an exception is being handled, and that exception was raised after
      the file was opened. `close` then raises the exception again.

    Attributes:
        version: The version of the new value; empty until the file is closed.
    """

    def __init__(self, writing: Writing, driver: AsyncDriver, timeout_s: float) -> None:
        self.version = ""
        self.closed = False
        self._writing = writing
        self._driver = driver
        self._timeout_s = timeout_s

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if exc_type is None:
            await self.close()
        else:
            await self.abandon()

    async def write(self, data: Any, /) -> int:
        """Write a bytes-like object completely, and return the number of bytes written."""
        if self.closed:
            raise ValueError(_CLOSED)
        before = self._writing.size
        await self._driver.run(self._writing.write(data, self._timeout_s))
        return self._writing.size - before

    def tell(self) -> int:
        """Return the number of bytes in the file so far, including those of a resumed upload."""
        return self._writing.size

    @property
    def token(self) -> str:
        """A string with which an interrupted upload can be continued; valid for five minutes.

        Pass it as the ``resume`` argument when you open the key again.
        """
        return self._writing.token

    async def close(self) -> None:
        """Close the file, and store the written bytes as the key's value. A second call is a no-op.

        Raises:
            VersionConflict: the file was opened for a conditional write (such as mode "xb"), and
                the key no longer meets that condition.
            Unavailable: the value was not stored.
            OutcomeUnknown: the value may have been stored, or may still be stored later.
        """
        if self.closed:
            return
        if (failure := self._writing.failure()) is not None:
            await self.abandon()
            raise failure
        try:
            self.version = await self._driver.run(self._writing.finish(self._timeout_s))
        except BaseException:
            await self.abandon()
            raise
        self.closed = True

    async def abandon(self) -> None:
        """Close the file and leave the key as it was."""
        if not self.closed:
            self.closed = True
            with suppress(KVError):  # on failure, the nodes expire the upload later
                await self._driver.run(self._writing.abandon(self._timeout_s))


AsyncValueFile = AsyncValueReader | AsyncValueWriter


class Opening[File: AsyncValueFile](Coroutine[Any, Any, File]):
    """The result of `AsyncClient.open`, for use with either ``await`` or ``async with``.

    Both open the file; ``async with`` also closes it. The object is a proxy of the coroutine that
    opens the file, so that `inspect` treats it as a coroutine too.
    """

    def __init__(self, opening: Coroutine[Any, Any, File]) -> None:
        self._opening = opening
        self._file: File

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_opening"), name)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._opening)

    def send(self, value: Any) -> Any:
        """Send a value into the coroutine that opens the file, as `Coroutine.send` does."""
        return self._opening.send(value)

    def throw(self, *exception: Any) -> Any:
        """Raise an exception in the coroutine that opens the file, as `Coroutine.throw` does."""
        return self._opening.throw(*exception)

    def close(self) -> None:
        """Close the coroutine that opens the file. This does not close a file that is open."""
        self._opening.close()

    def __await__(self) -> Generator[Any, Any, File]:
        return self._opening.__await__()

    async def __aenter__(self) -> File:
        file = await self._opening
        self._file = file
        return file

    async def __aexit__(self, *exception: Any) -> None:
        await self._file.__aexit__(*exception)


async def open_value(
    driver: AsyncDriver, key: Key, mode: str, timeout: float | None, options: Mapping[str, Any]
) -> AsyncValueFile:
    """Open a key as a file; see `AsyncClient.open`."""
    deadline = driver.deadline(timeout)
    timeout_s = deadline - driver.core.now()
    found = await driver.run(opened(driver.core, key, mode, deadline, options))
    if isinstance(found, Writing):
        return AsyncValueWriter(found, driver, timeout_s)
    return AsyncValueReader(driver, key, found, timeout_s)


async def put_stream(
    driver: AsyncDriver,
    key: Key,
    value: Any,
    operation_id: str | None,
    timeout: float | None,
    **options: Any,
) -> str:
    """Store the content of a file or an iterator. A source that may block is read in a thread."""
    stream = stream_of(value)
    deadline = driver.deadline(timeout)
    writing = Writing(driver.core, key, size=size_of(value), **options)
    if operation_id is not None:
        known = await driver.run(flows.settle(driver.core, deadline, key, operation_id))
        if known is not None:
            return known
    async with AsyncValueWriter(writing, driver, deadline - driver.core.now()) as file:
        if isinstance(stream, Iterator):
            while (piece := await asyncio.to_thread(next, stream, _END)) is not _END:
                await file.write(piece)
        else:
            async for piece in stream:
                await file.write(piece)
    return file.version
