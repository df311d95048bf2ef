"""Disks that are small, or that fail when they are synced. Root is needed to mount them."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from kvstore.storage.engine import Table
from kvstore.storage.rocksdb import RocksEngine

RAM_BYTES = 48 << 20
DISK_BYTES = 4 << 30
"""The nominal size: a node on a smaller disk refuses writes because of its reserve."""
MAKE_FILE_SYSTEM = ["mkfs.ext4", "-q", "-O", "^has_journal", "-E", "nodiscard,lazy_itable_init=1"]


@contextmanager
def small_disk(directory: Path, size_bytes: int) -> Iterator[bool]:
    """Mount a small file system on a new directory; yield False if that is not allowed here."""
    directory.mkdir()
    with ExitStack() as mounted:
        size = f"size={size_bytes}"
        yield _mount(mounted, "-t", "tmpfs", "-o", size, "tmpfs", str(directory))


class BrittleDisk:
    """A file system in a file on a tmpfs.

    When the tmpfs is full, the kernel cannot write back dirty pages, and fsync fails with EIO.
    Reads, and writes to the page cache, still succeed.

    Args:
        directory: Where it is mounted.
        ram: Where the tmpfs is mounted.
    """

    def __init__(self, directory: Path, ram: Path) -> None:
        self._directory = directory
        self._ram = ram
        self._mounted = ExitStack()

    def make(self) -> bool:
        """Mount it on a new directory; return False if that is not allowed here."""
        image = self._ram / "image"
        self._ram.mkdir()
        self._directory.mkdir()
        return (
            _mount(self._mounted, "-t", "tmpfs", "-o", f"size={RAM_BYTES}", "tmpfs", str(self._ram))
            and _done("truncate", "-s", str(DISK_BYTES), str(image))
            and _done(*MAKE_FILE_SYSTEM, str(image))
            and _mount(self._mounted, "-o", "loop", str(image), str(self._directory))
        )

    def fail(self) -> None:
        """Let all later syncs of new data fail."""
        free = os.statvfs(self._ram)
        with suppress(OSError):  # others used some of it meanwhile
            (self._ram / "ballast").write_bytes(bytes(free.f_bavail * free.f_frsize))

    def mend(self) -> None:
        """Let syncs succeed again."""
        (self._ram / "ballast").unlink()

    def remove(self) -> None:
        """Unmount it."""
        self._mounted.close()


def copy_open_store(directory: Path, to: Path) -> Path:
    """Copy a directory with an open but idle store, and return the copy.

    RocksDB deletes obsolete files in a background thread, such as the previous MANIFEST after the
    store was opened. So a listed file may be gone before it is copied. The store does not need it.
    """

    def copy_unless_deleted(source: str, target: str) -> None:
        with suppress(FileNotFoundError):
            shutil.copy2(source, target)

    return shutil.copytree(directory, to, copy_function=copy_unless_deleted)


def corrupt_a_record(store: Path) -> None:
    """Change a bit of the first record in a closed store, so that the engine's checksums fit."""
    engine = RocksEngine(store)
    ((key, record),) = engine.scan(Table.RECORDS, b"", b"\xff" * 8, limit=1)
    batch = engine.batch()
    batch.put(Table.RECORDS, key, record[:-1] + bytes([record[-1] ^ 1]))
    engine.write(batch)
    engine.close()


def _mount(mounted: ExitStack, *arguments: str) -> bool:
    if os.geteuid() != 0 or not _done("mount", *arguments):
        return False
    mounted.callback(_done, "umount", "--lazy", arguments[-1])
    return True


def _done(*arguments: str) -> bool:
    try:
        return subprocess.run(arguments, check=False, capture_output=True).returncode == 0
    except FileNotFoundError:
        return False


def flip_in_tables(store: Path, content: bytes) -> None:
    """Flip a bit in each table file that has this content, which must not be compressible."""
    found = 0
    for table in store.glob("*.sst"):
        at = table.read_bytes().find(content[100:132])
        if at >= 0:
            found += 1
            with table.open("r+b") as stream:
                stream.seek(at)
                stream.write(bytes([content[100] ^ 1]))
    assert found, "the content is in no table file"


def table_files(store: Path, family: str) -> list[Path]:
    """Return the table files of a column family, whose name is in the properties of each file."""
    return [file for file in store.glob("*.sst") if b"name" + family.encode() in file.read_bytes()]


def flip_in_table_of(store: Path, family: str, at: int | None = None) -> Path:
    """Flip a bit in the largest file of a column family, by default in a block of rows."""
    file = max(table_files(store, family), key=lambda file: file.stat().st_size)
    content = bytearray(file.read_bytes())
    content[len(content) // 3 if at is None else at] ^= 1
    file.write_bytes(content)
    return file
