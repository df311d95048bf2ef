"""The primitives that differ between the blocking registry and the asyncio one.

The blocking registry is generated from the asyncio code, with `Job` for `AsyncJob`, and so on.
"""

import asyncio
import io
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager
from typing import Any, Final, Self

from kvstore.client import Entry, ValueReader
from kvstore.common.tasks import start_awaited

_JOB_WAIT_S: Final = 0.1
"""Time to wait for a transfer after Ctrl-C. It is short, because the network may be down."""
_CLEAN_UP_WAIT_S: Final = 1.0
"""Time to wait for a clean-up after Ctrl-C."""


class Job[T]:
    """Calls a function in its own thread.

    A thread pool would not do, because pools refuse work once the main thread has ended.
    """

    def __init__(self, work: Callable[[], T]) -> None:
        self._future: Future[T] = Future()
        self._thread = threading.Thread(target=self._run, args=(work,), name="kvstore models")
        self._thread.daemon = True
        self._thread.start()

    def _run(self, work: Callable[[], T]) -> None:
        try:
            self._future.set_result(work())
        except BaseException as error:
            self._future.set_exception(error)

    def result(self) -> T:
        """Wait for the function, and return its result or raise its exception."""
        return self._future.result()

    def give_up(self, interrupted_s: float = _JOB_WAIT_S) -> None:
        """Wait for the thread to end, and discard its result.

        After Ctrl-C, wait at most ``interrupted_s`` seconds.
        """
        is_interrupted = isinstance(sys.exception(), KeyboardInterrupt)
        self._thread.join(interrupted_s if is_interrupted else None)


class AsyncJob[T]:
    """Calls a function in a task of its own."""

    def __init__(self, work: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self._task = start_awaited(work(), name="kvstore models")

    async def result(self) -> T:
        """Wait for the function, and return its result or raise its exception."""
        return await self._task

    async def give_up(self) -> None:
        """Cancel the job's task, wait for it to end, and discard its result or exception."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)


@contextmanager
def ending_with(clean_up: Callable[[], object]) -> Iterator[None]:
    """Call ``clean_up`` when the ``with`` block ends.

    If the block ends by Ctrl-C, wait only briefly for ``clean_up`` to finish.
    """
    is_interrupted = False
    try:
        yield
    except KeyboardInterrupt:
        is_interrupted = True
        raise
    finally:
        if is_interrupted:
            Job(clean_up).give_up(_CLEAN_UP_WAIT_S)
        else:
            clean_up()


@asynccontextmanager
async def async_ending_with(clean_up: Callable[[], Awaitable[object]]) -> AsyncIterator[None]:
    """Call ``clean_up`` at the end of the block, even after an exception."""
    try:
        yield
    finally:
        await clean_up()


class RawFile(io.RawIOBase):
    """Base class of read-only files. Subclasses implement ``readinto``, ``seek`` and ``tell``."""

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def for_caller(self, entry: Entry) -> ValueReader:
        """Wrap this file in a `ValueReader`, the type that `Client.open` returns."""
        return ValueReader(self, entry)


class AsyncRawFile(ABC):
    """Base class of read-only files. Subclasses implement ``readinto``, ``seek`` and ``tell``."""

    closed = False
    size: int

    @abstractmethod
    async def readinto(self, buffer: Any, /) -> int:
        """Read until the buffer is full or the file ends; return the number of bytes read."""

    @abstractmethod
    async def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        """Move the read position, and return its new offset from the start of the file."""

    @abstractmethod
    def tell(self) -> int:
        """Return the position of the next byte."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    async def read(self, size: int | None = -1, /) -> bytes:
        """Read `size` bytes, or fewer at the end of the file. Without a size, read the rest."""
        left = max(0, self.size - self.tell())
        buffer = bytearray(left if size is None or size < 0 else min(size, left))
        await self.readinto(buffer)
        return bytes(buffer)

    async def close(self) -> None:
        """Close the file."""
        self.closed = True

    def for_caller(self, entry: Entry) -> Self:
        """Attach the key's metadata as ``entry``, and return this file.

        Callers can then use it like a file returned by `AsyncClient.open`.
        """
        self.entry = entry
        return self


File = ValueReader
AsyncFile = AsyncRawFile
