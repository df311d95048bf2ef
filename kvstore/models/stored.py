"""Reads the keys that `publish` is given as ``kv://`` paths, like local files.

The code that checks and cuts files is blocking, and the asyncio registry runs it in threads. So
both classes here have blocking methods, and `AsyncStore` passes each call to the client's loop.
"""

import asyncio
import io
from collections.abc import Coroutine
from typing import Any, NamedTuple

from kvstore.client import AsyncClient, AsyncValueReader, Client, ValueReader
from kvstore.models.concurrency import RawFile


class Store:
    """The keys of a blocking client, as files."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def page(self, prefix: str, cursor: str | None) -> Any:
        """Return a page of the keys that begin with a prefix, without their values."""
        return self._client.scan_page(prefix, limit=1_000, cursor=cursor, values=False)

    def open(self, key: str) -> ValueReader:
        """Open a key for reading."""
        return self._client.open(key)


class AsyncStore:
    """The keys of an asyncio client, as files. Create it in the loop, and call it in a thread."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._loop = asyncio.get_running_loop()

    def page(self, prefix: str, cursor: str | None) -> Any:
        """Return a page of the keys that begin with a prefix, without their values."""
        return self.run(self._client.scan_page(prefix, limit=1_000, cursor=cursor, values=False))

    def open(self, key: str) -> ValueReader:
        """Open a key for reading."""

        async def opened() -> AsyncValueReader:
            return await self._client.open(key)

        file = self.run(opened())
        return _Blocking(file, self).for_caller(file.entry)

    def run[T](self, call: Coroutine[Any, Any, T]) -> T:
        """Run a call of the client in its loop, and wait for the result."""
        return asyncio.run_coroutine_threadsafe(call, self._loop).result()


class _Blocking(RawFile):
    """An asyncio file with blocking methods. The file holds only memory, so it is not closed."""

    def __init__(self, file: AsyncValueReader, store: AsyncStore) -> None:
        self._file = file
        self._store = store

    def readinto(self, buffer: Any, /) -> int:
        return self._store.run(self._file.readinto(buffer))

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        return self._store.run(self._file.seek(offset, whence))

    def tell(self) -> int:
        return self._file.tell()


class StoredFile(NamedTuple):
    """A key that is published as a file."""

    store: Store | AsyncStore
    key: str

    def open(self) -> ValueReader:
        """Open the key's present value for reading."""
        return self.store.open(self.key)


def keys_below(store: Store | AsyncStore, prefix: str) -> list[str]:
    """List the keys that begin with a prefix, sorted. Bytes that are not UTF-8 are escaped."""
    page = store.page(prefix, None)
    keys = list(page.keys)
    while page.cursor is not None:
        page = store.page(prefix, page.cursor)
        keys += page.keys
    return sorted(k if isinstance(k, str) else k.decode(errors="surrogateescape") for k in keys)
