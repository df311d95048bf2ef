"""The alternatives that run inside a program, with the methods of `Client`."""

import os
import sqlite3
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any, BinaryIO, Final, Self

from msgspec.msgpack import decode, encode

_IN_PREFIX: Final = "k >= ?1 and k < ?1 || char(0x10ffff)"


class Sqlite:
    """One table of `sqlite3` with a write-ahead log, whose values are MessagePack."""

    def __init__(self, path: Path) -> None:
        self.sql = sqlite3.connect(path, isolation_level=None)
        self.sql.execute("pragma journal_mode = wal")
        self.sql.execute("pragma synchronous = full")
        self.sql.execute("create table kv (k text primary key, v) without rowid")
        self.close = self.sql.close
        self.batch = self.put_many

    def get(self, key: str) -> Any:
        found = self.sql.execute("select v from kv where k = ?", (key,)).fetchone()
        return found and decode(found[0])

    def put(self, key: str, value: Any) -> None:
        self.sql.execute("replace into kv values (?, ?)", (key, encode(value)))

    def delete(self, key: str) -> None:
        self.sql.execute("delete from kv where k = ?", (key,))

    def get_many(self, keys: list[str]) -> dict[str, Any]:
        query = f"select k, v from kv where k in ({','.join('?' * len(keys))})"
        return {key: decode(value) for key, value in self.sql.execute(query, keys)}

    def put_many(self, pairs: Mapping[str, Any]) -> None:
        rows = ((key, encode(value)) for key, value in pairs.items())
        self.transact(lambda _: self.sql.executemany("replace into kv values (?, ?)", rows))

    def transact(self, body: Callable[[Self], object]) -> None:
        self.sql.execute("begin immediate")
        with self.sql:
            body(self)

    def update(self, key: str, change: Callable[[Any], Any]) -> None:
        self.transact(lambda tx: tx.put(key, change(tx.get(key))))

    def scan(self, prefix: str, *, ordered: bool = False, limit: int = -1) -> list[Any]:
        query = f"select k, v from kv where {_IN_PREFIX} order by k limit ?2"
        return [(key, decode(value)) for key, value in self.sql.execute(query, (prefix, limit))]

    def count(self, prefix: str) -> int:
        query = f"select count(*) from kv where {_IN_PREFIX}"
        return int(self.sql.execute(query, (prefix,)).fetchone()[0])

    def delete_prefix(self, prefix: str) -> None:
        self.sql.execute(f"delete from kv where {_IN_PREFIX}", (prefix,))


class Diskcache:
    """A cache of diskcache that evicts nothing.

    All values are in its database, because it does not sync the files that it uses for long ones.
    """

    def __init__(self, path: Path) -> None:
        self.library = import_module("diskcache")
        self.cache = self.library.Cache(
            str(path), sqlite_synchronous=2, eviction_policy="none", disk_min_file_size=2**30
        )
        self.close, self.incr = self.cache.close, self.cache.incr

    def get(self, key: str, *, type: object = None) -> Any:  # noqa: A002 - as in `Client`
        return self.cache.get(key)

    def put(self, key: str, value: Any, *, ttl: int | None = None) -> None:
        self.cache.set(key, value, expire=ttl)


class Files:
    """Plain files. A new file is synced, and so is its folder."""

    @contextmanager
    def open(self, path: Path, mode: str) -> Iterator[BinaryIO]:
        """Open a file for writing, and sync it at the end of the block."""
        with path.open(mode) as file:
            yield file  # type: ignore[misc]
            file.flush()
            os.fsync(file.fileno())

    def write(self, folder: Path, contents: Mapping[str, bytes]) -> None:
        """Write files into a folder."""
        folder.mkdir(exist_ok=True)
        for name, content in contents.items():
            with self.open(folder / name, "wb") as file:
                file.write(content)
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    @staticmethod
    def read(folder: Path) -> dict[str, bytes]:
        """Read the files of a folder."""
        return {path.name: path.read_bytes() for path in folder.iterdir()}
