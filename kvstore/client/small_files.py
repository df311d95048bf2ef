"""Reads and writes many small files with few requests.

A file that does not fit is left to the caller, who opens it in the usual way.
"""

import io
import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Final

from kvstore.client.large_values.files import ValueReader, bytes_of
from kvstore.client.many import find_many
from kvstore.client.outcomes import Key, entry_of
from kvstore.client.sync import Client
from kvstore.cluster.large_values import PART_BYTES
from kvstore.errors import KVError, PartialFailure

GROUP_BYTES: Final = PART_BYTES
"""The intended size of a group: what one put may have to move within its timeout too."""

READS_MIN: Final = 2
READS_MAX: Final = 128
"""Sizes are not known before a read, so groups begin small, and follow the sizes in the last."""

WRITES_MAX: Final = 1_000


def open_ahead[K: Key, T](
    client: Client, files: Iterable[tuple[K, T]]
) -> Iterator[tuple[K, T, ValueReader | None]]:
    """Yield each pair of a key and the caller's data, and its open file if that is a small one.

    The file is None if the value is large, missing or not bytes, or if its read has failed.
    """
    rest = iter(files)
    count = READS_MIN
    while group := [*islice(rest, count)]:
        records: list[bytes | None] = [None] * len(group)
        if len(group) > 1:
            with suppress(KVError):
                records = client._run(find_many, None, [key for key, _ in group])
        for (key, data), record in zip(group, records, strict=True):
            yield key, data, _opened(key, record)
        largest = max(map(len, filter(None, records)), default=GROUP_BYTES)
        count = min(max(GROUP_BYTES // largest, READS_MIN), 8 * count, READS_MAX)


def _opened(key: Key, record: bytes | None) -> ValueReader | None:
    if record is not None:
        with suppress(KVError):
            entry = entry_of(record, key)
            return ValueReader(io.BytesIO(bytes_of(entry, key)), entry)  # type: ignore[arg-type]
    return None


class SmallWrites:
    """Collects small files, and stores them in groups. The caller ends with `flush`."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._group: dict[Key, bytes] = {}
        self._size = 0

    def add(self, key: Key, content: object) -> bool:
        """Take the content of a file if it is a few bytes. If not, `flush` and return False."""
        if type(content) is not bytes or len(content) > GROUP_BYTES:
            self.flush()
            return False
        if self._size + len(content) > GROUP_BYTES or len(self._group) == WRITES_MAX:
            self.flush()
        self._group[key] = content
        self._size += len(content)
        return True

    def add_file(self, key: Key, path: str | os.PathLike[str]) -> int | None:
        """Like `add`, but for a local file. Return its size, or None if it is not taken."""
        content = _read_if_small(path)
        return len(content) if self.add(key, content) and content is not None else None

    def flush(self) -> None:
        """Store the collected files, in any order. Raise the error of the first that fails."""
        group, self._group, self._size = self._group, {}, 0
        try:
            self._client.put_many(group)
        except PartialFailure as failure:
            raise next(iter(failure.errors.values())) from None


def _read_if_small(path: str | os.PathLike[str]) -> bytes | None:
    """Return the content of a regular file, unless it is large, unreadable or changes its size."""
    with suppress(OSError):
        if os.path.isfile(path) and (size := os.path.getsize(path)) <= GROUP_BYTES:
            with open(path, "rb") as file:
                if len(content := file.read(size + 1)) == size:
                    return content
    return None
