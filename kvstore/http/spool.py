"""Buffers for bytes on their way to or from HTTP clients, within one memory budget.

All buffers of a node share a budget of memory. Bytes that do not fit go to a temporary file, as in
nginx. So a slow or stalled client never holds memory for which another client would have to wait.

There is one file, because the connections may use all other file descriptors. It is divided into
blocks, shrinks when half of them are free, and is deleted when all are. One thread does its I/O in
order, so a block can be freed even while the write of a cancelled request is still running.

The file takes at most half of the space that is free above the disk's reserve. If it cannot be
written, the bytes stay in memory: a full disk must not stop downloads.
"""

import asyncio
import errno
import shutil
import tempfile
from collections import deque
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import IO, Final

BLOCK_BYTES: Final = 131_072
"""Size of a block of the file."""

UNSPOOLED_BYTES_MAX: Final = 262_144
"""A response with a larger body waits for its client in the spool."""

EXCESS_BYTES_MAX: Final = 64 * 1_048_576
"""If the file cannot be written and the budget is exceeded by this, the spool `is_overfull`."""

_Piece = memoryview | range
"""Stored bytes: the bytes themselves, or their place in a block of the file.

A place begins at the block's number times `BLOCK_BYTES`. Numbers are not reused.
"""


class Spool:
    """The memory budget and the temporary file that all buffers share.

    Args:
        memory_bytes_max: The budget.
        directory: Where to create the file; None for the system's temporary directory.
        reserve_bytes: The free space that the file must not use.
    """

    def __init__(
        self, memory_bytes_max: int, directory: Path | None, reserve_bytes: int = 0
    ) -> None:
        self._memory_bytes_max = memory_bytes_max
        self.memory_bytes = 0
        self.file_bytes = 0
        """The size of the blocks that are in use."""
        self._block_numbers = count()
        self._file = _File(directory, reserve_bytes)
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="http-spool")

    @property
    def disk_bytes(self) -> int:
        """The size of the file."""
        return self._file.size_bytes

    @property
    def send_bytes(self) -> int:
        """How much to write to a connection at once. TLS keeps a buffer of that size.

        Large writes are cheaper, so they are used while the file is not needed.
        """
        return BLOCK_BYTES if self.file_bytes else 8 * BLOCK_BYTES

    @property
    def is_overfull(self) -> bool:
        """Whether so much has stayed in memory that further large responses should be refused."""
        return self.memory_bytes > self._memory_bytes_max + EXCESS_BYTES_MAX

    async def wait_for_writes(self) -> None:
        """Wait until the writes to the file that have begun so far are done."""
        if self.file_bytes:
            await asyncio.wrap_future(self._thread.submit(lambda: None))

    async def store(self, data: memoryview) -> list[_Piece]:
        """Keep `data` in memory if it fits the budget, and otherwise write it to the file."""
        if not data:
            return []
        if self.memory_bytes + _held_bytes(data) > self._memory_bytes_max:
            with suppress(OSError):
                return [*await self._store_in_file(data)]
        self.memory_bytes += _held_bytes(data)
        return [data]

    async def load(self, pieces: list[_Piece]) -> bytes:
        """Return the joined content of stored pieces."""
        in_memory = [piece for piece in pieces if isinstance(piece, memoryview)]
        if len(in_memory) < len(pieces):
            return await asyncio.wrap_future(self._thread.submit(self._file.read, pieces))
        return b"".join(in_memory)

    def free(self, piece: _Piece) -> None:
        """Release the memory or the block of a stored piece."""
        if isinstance(piece, memoryview):
            self.memory_bytes -= _held_bytes(piece)
            return
        self.file_bytes -= BLOCK_BYTES
        self._thread.submit(self._file.free, piece)  # after a failure, the file shrinks later

    async def _store_in_file(self, data: memoryview) -> list[range]:
        blocks = [data[at : at + BLOCK_BYTES] for at in range(0, len(data), BLOCK_BYTES)]
        places = [self._allocate(len(block)) for block in blocks]
        try:
            await asyncio.wrap_future(self._thread.submit(self._file.write, places, blocks))
        except BaseException:
            for place in places:
                self.free(place)
            raise
        return places

    def _allocate(self, size: int) -> range:
        self.file_bytes += BLOCK_BYTES
        start = next(self._block_numbers) * BLOCK_BYTES
        return range(start, start + size)


def _held_bytes(view: memoryview) -> int:
    """Return the size of the whole object that `view` keeps in memory."""
    return memoryview(view.obj).nbytes


class Buffer:
    """A FIFO queue of bytes in a `Spool`, for one writer and one reader. It must be closed."""

    def __init__(self, spool: Spool) -> None:
        self._spool = spool
        self._pieces: deque[_Piece] = deque()
        self._skip = 0
        """Bytes of the first piece that have been read already."""
        self.size = 0

    async def write(self, data: bytes | bytearray | memoryview) -> None:
        """Append `data`, which must not change afterwards."""
        self._pieces.extend(await self._spool.store(memoryview(data)))
        self.size += len(data)

    async def read(self, size: int) -> bytes:
        """Remove and return the first `size` bytes, or all bytes if there are fewer."""
        data = await self.peek(size)
        self._discard(len(data))
        return data

    async def peek(self, size: int) -> bytes:
        """Like `read`, but leave the bytes in the buffer."""
        wanted: list[_Piece] = []
        for piece in self._pieces:
            start = 0 if wanted else self._skip
            wanted.append(piece[start : start + size])
            size -= len(wanted[-1])
            if not size:
                break
        return await self._spool.load(wanted)

    async def send(self, size: int, write: Callable[[bytes | memoryview], Awaitable[None]]) -> None:
        """Pass the first `size` bytes to `write`, in pieces of `Spool.send_bytes`."""
        left = size
        while left:
            piece = self._pieces[0][self._skip :][: min(left, self._spool.send_bytes)]
            await write(piece if isinstance(piece, memoryview) else await self._spool.load([piece]))
            self._discard(len(piece))  # only now, so that the budget covers a stalled write
            left -= len(piece)

    def close(self) -> None:
        """Discard the content."""
        self._discard(self.size)

    def _discard(self, size: int) -> None:
        self.size -= size
        self._skip += size
        while self._pieces and self._skip >= len(self._pieces[0]):
            piece = self._pieces.popleft()
            self._skip -= len(piece)
            self._spool.free(piece)


class _File:
    """The temporary file, which the first write creates. All methods block.

    Callers name a block by its number. Its offset changes when the file shrinks.
    """

    def __init__(self, directory: Path | None, reserve_bytes: int) -> None:
        self._directory = directory
        self._reserve_bytes = reserve_bytes
        self._file: IO[bytes] | None = None
        self._offsets: dict[int, int] = {}
        """The offset of each block that is in use, by its number."""
        self._free_offsets: list[int] = []
        self.size_bytes = 0

    def write(self, places: list[range], blocks: list[memoryview]) -> None:
        directory = self._directory or tempfile.gettempdir()
        growth = max(0, len(blocks) - len(self._free_offsets)) * BLOCK_BYTES
        room_left = shutil.disk_usage(directory).free - self._reserve_bytes - growth
        if self.size_bytes + growth > room_left:
            raise OSError(errno.ENOSPC, "half of the space above the reserve is for the store")
        if self._file is None:
            self._file = tempfile.TemporaryFile(dir=directory, buffering=0)  # noqa: SIM115
        for place, block in zip(places, blocks, strict=True):
            if not self._free_offsets:
                self._free_offsets.append(self.size_bytes)
                self.size_bytes += BLOCK_BYTES
            offset = self._free_offsets.pop()
            self._offsets[place.start // BLOCK_BYTES] = offset
            self._write_at(offset, block)

    def read(self, pieces: list[_Piece]) -> bytes:
        return b"".join(self._read(each) if isinstance(each, range) else each for each in pieces)

    def free(self, place: range) -> None:
        """Release a block, and shrink the file if no more than half of it is in use."""
        offset = self._offsets.pop(place.start // BLOCK_BYTES, None)
        if offset is None or self._file is None:  # its write has failed, or was cancelled
            return
        self._free_offsets.append(offset)
        if not self._offsets:
            self.size_bytes = 0
            self._free_offsets.clear()
            file = self._file
            self._file = None
            file.close()
        elif len(self._free_offsets) >= len(self._offsets):
            self._shrink(self._file)

    def _shrink(self, file: IO[bytes]) -> None:
        """Move the last blocks into the gaps, and cut off the rest of the file."""
        size = len(self._offsets) * BLOCK_BYTES
        self._free_offsets.sort(reverse=True)
        for number, offset in self._offsets.items():
            if offset >= size:
                file.seek(offset)
                self._write_at(self._free_offsets[-1], file.read(BLOCK_BYTES))
                self._offsets[number] = self._free_offsets.pop()
                self._free_offsets.insert(0, offset)  # a later move may fail
        file.truncate(size)
        self._free_offsets.clear()
        self.size_bytes = size

    def _write_at(self, offset: int, block: bytes | memoryview) -> None:
        assert self._file is not None
        self._file.seek(offset)
        if self._file.write(block) < len(block):
            raise OSError(errno.ENOSPC, "a block was written only in part")

    def _read(self, place: range) -> bytes:
        assert self._file is not None
        number, skip = divmod(place.start, BLOCK_BYTES)
        self._file.seek(self._offsets[number] + skip)
        data = self._file.read(len(place))
        if len(data) < len(place):
            raise OSError(errno.EIO, "a block of the HTTP port's temporary file cannot be read")
        return data
