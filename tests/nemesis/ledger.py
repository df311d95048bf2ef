"""Stores the histories of clients: current operations in memory, earlier ones in files.

Times come from the monotonic clock, which all processes of a machine share, so the events of
different processes have an order. Clients use new keys every `EPOCH_S`. All operations on the
keys of `CHUNK_EPOCHS` epochs are in the files of one *chunk*, so that the checker can read a long
run chunk by chunk.
"""

import pickle
import re
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple

from tests.simulation.checkers.linearizability import Action, Event
from tests.simulation.workloads.keys import History

EPOCH_S: Final = 2.0
"""Clients use new keys after this time: see `tests.simulation.workloads.keys.EPOCH_S`."""

CHUNK_EPOCHS: Final = 15
NS: Final = 1_000_000_000
_EPOCH: Final = re.compile(r"@(\d+)")


class Row(NamedTuple):
    """An event, and the time when its client had a result or gave up (monotonic, nanoseconds)."""

    event: Event
    reported: int


class Ledger(History):
    """The current operations of one client."""

    def __init__(self) -> None:
        self.events: list[Event] = []

    @property
    def now(self) -> float:
        return time.monotonic()

    def begin(self, client: str, key: str, action: Action) -> Event:
        now = time.monotonic_ns()
        event = Event(client, key, action, now, now / NS)
        self.events.append(event)
        return event

    def end(self, event: Event, answer: Any) -> None:
        event.ended = time.monotonic_ns()
        event.ended_at = event.ended / NS
        event.answer = answer

    def take(self) -> list[Row]:
        """Remove and return all operations; those without an answer never get one."""
        reported = time.monotonic_ns()
        rows = [Row(event, reported) for event in self.events]
        self.events.clear()
        return rows


class Files:
    """The files into which the threads of a process write their rows."""

    def __init__(self, directory: Path, name: str) -> None:
        self._directory, self._name = directory, name
        self._open: dict[int, BinaryIO] = {}
        self._lock = threading.Lock()
        self.count = 0
        """The number of answered operations."""

    def write(self, rows: list[Row]) -> None:
        """Append each row to the file of its chunk."""
        by_chunk: dict[int, list[Row]] = {}
        for row in rows:
            by_chunk.setdefault(chunk_of(row.event.key), []).append(row)
        with self._lock:
            for chunk, some in by_chunk.items():
                pickle.dump(some, self._file(chunk), pickle.HIGHEST_PROTOCOL)
            self.count += sum(row.event.ended is not None for row in rows)

    def close(self) -> None:
        """Flush and close all files."""
        with self._lock:
            for stream in self._open.values():
                stream.close()
            self._open.clear()

    def _file(self, chunk: int) -> BinaryIO:
        if chunk not in self._open:
            for old in [known for known in self._open if known < chunk - 1]:
                self._open.pop(old).close()
            path = self._directory / f"{chunk:08d}-{self._name}.events"
            self._open[chunk] = path.open("ab")
        return self._open[chunk]


def chunk_of(key: str) -> int:
    """Return the chunk of a key."""
    found = _EPOCH.search(key)
    return int(found[1]) // CHUNK_EPOCHS if found else 0


def chunks_in(directory: Path) -> list[int]:
    """Return the numbers of all chunks in a directory."""
    return sorted({int(path.name[:8]) for path in directory.glob("*.events")})


def read_rows(directory: Path, chunks: Iterable[int] | None = None) -> Iterator[Row]:
    """Read the rows of some chunks, or of all."""
    for chunk in chunks_in(directory) if chunks is None else chunks:
        for path in sorted(directory.glob(f"{chunk:08d}-*.events")):
            with path.open("rb") as stream, suppress(EOFError):
                while True:
                    yield from pickle.load(stream)
