"""Opens the store of a data directory, for use or for reading.

A node process and `kvstore.open` open a store in the same way. The directory is locked first, and
the store must belong to the directory's member, so the data of another member is never touched.
Reading the store of a stopped node changes nothing at all.

RocksDB is imported when a store is opened, because not every Python has it (`installed`).
"""

from __future__ import annotations

from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.errors import SetupError
from kvstore.storage.datadir import stopped
from kvstore.storage.engine import EngineError
from kvstore.storage.group_commit import GroupCommit, ImmediateCommit
from kvstore.storage.installed import require_engine
from kvstore.storage.keyspace import check_format, claim_store
from kvstore.storage.log_tail import torn_logs
from kvstore.storage.memory import MemoryEngine
from kvstore.system import link_or_copy

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Iterator

    from kvstore.storage.datadir import DataDir
    from kvstore.storage.engine import Engine
    from kvstore.storage.group_commit import Commit
    from kvstore.storage.rocksdb import RocksEngine

READ_CACHE_BYTES: Final = 16 * 1_048_576
"""Cache size for a store opened read-only. A single pass reads each block only once."""


class Store(NamedTuple):
    """An open storage engine, together with the object that commits its write batches."""

    engine: Engine
    commit: Commit


def open_store(
    directory: DataDir,
    loop: asyncio.AbstractEventLoop,
    on_disk_lost: Callable[[Exception], None],
    *,
    engine: str,
    durability: str,
    cache_bytes: int,
) -> Store:
    """Open the store in a locked directory.

    Args:
        directory: The data directory, which this process must have locked. With the "memory"
            engine, the node gets a new, temporary id, because it keeps no data across restarts.
        loop: The event loop that writes batches and runs callbacks.
        on_disk_lost: Called once on the event loop when a write or sync has failed; nothing is
            acknowledged after that (rule 12 of `protocol.md`).
        engine: "rocksdb" or "memory".
        durability: "disk" acknowledges after an fsync, "os" after the write.
        cache_bytes: Memory for the engine's cache and write buffers.

    Raises:
        SetupError: the files cannot be used; the message says why.
    """
    try:
        opened: Engine
        if engine == "memory":
            directory.forget_member()  # R12
            opened = MemoryEngine()
        else:
            opened = _open_on_disk(directory, cache_bytes)
    except EngineError as error:
        raise SetupError(f"cannot open the store in {directory.path}: {error}") from error
    if engine == "memory" or durability == "os":
        synced = engine == "memory"
        return Store(opened, ImmediateCommit(opened, loop, on_disk_lost, synced=synced))
    return Store(opened, GroupCommit(opened, loop, on_disk_lost))


def _open_on_disk(directory: DataDir, cache_bytes: int) -> Engine:
    """Open the RocksDB store, and check that it has the same node id as its data directory."""
    from kvstore.storage.rocksdb import RocksEngine

    engine = RocksEngine(directory.database_path, cache_bytes=cache_bytes)
    try:
        claim_store(engine, directory.member_id, fresh=directory.fresh)
        directory.mark_formatted()
    except BaseException:
        engine.close()
        raise
    return engine


@contextmanager
def read_store(path: Path, *, even_lost: bool = False) -> Iterator[Engine]:
    """Open the store of a stopped node read-only, for the duration of a ``with`` block.

    No data is changed, so this also works on a disk that is mounted read-only.

    Args:
        path: The data directory.
        even_lost: Also accept a failed or damaged disk, as far as it can be read.

    Raises:
        SetupError: the files cannot be used; the message says why.
    """
    require_engine()
    with (
        stopped(path, even_lost=even_lost) as database,
        read_database(database, even_lost=even_lost) as engine,
    ):
        yield engine


@contextmanager
def read_database(database: Path, *, even_lost: bool) -> Iterator[RocksEngine]:
    """Open the RocksDB store in `database` read-only, for the duration of a ``with`` block.

    Unlike with `read_store`, the caller must already have locked the node's data directory. With
    `even_lost`, a damaged store is opened too, as far as it can be read.
    """
    from kvstore.storage.rocksdb import OpenMode, RocksEngine

    # `rocksdict` writes a small file beside the store even when it only reads. So it gets a
    # temporary directory with links to the files of the store.
    with TemporaryDirectory() as links:
        for file in database.iterdir():
            if file.name != "rocksdict-config.json":
                link_or_copy(file, Path(links, file.name))
        for name, length in torn_logs(database).items():
            Path(links, name).unlink()
            Path(links, name).write_bytes((database / name).read_bytes()[:length])
        access = OpenMode.READ_DAMAGED if even_lost else OpenMode.READ
        try:
            engine = RocksEngine(Path(links), cache_bytes=READ_CACHE_BYTES, access=access)
            with closing(engine):
                check_format(engine)
                yield engine
        except EngineError as error:
            reason = str(error).replace(links, str(database))
            raise SetupError(f"cannot read the store in {database.parent}: {reason}") from error
