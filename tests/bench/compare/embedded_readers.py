"""Measure how threads that read in a loop slow down the writes of an embedded store.

Readers and the store's thread compete for the GIL (`kvstore.embedded.read_pauses`), so this
measures elapsed time. The readers' keys have one tag, so that their pages are read on their own
threads with any number of slots.
"""

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from statistics import median
from typing import Final

import kvstore
from kvstore.recipes import Queue
from tests.bench.common.page import table

READERS: Final = 6
KEYS: Final = [f"{{t}}{number:04}" for number in range(2_000)]


def rates(
    write: Callable[[], object], read: Callable[[str], object] | None, seconds: float
) -> tuple[float, float]:
    """Repeat a write beside the readers, if any; return the writes and the reads per second."""
    started = threading.Event()
    ended = threading.Event()

    def keep_reading() -> int:
        started.wait()
        reads = 0
        while read is not None and not ended.is_set():
            read(KEYS[reads % len(KEYS)])
            reads += 1
        return reads

    with ThreadPoolExecutor(READERS) as pool:
        readers = [pool.submit(keep_reading) for _ in range(READERS)]
        writes = 0
        began = time.perf_counter()
        try:
            started.set()
            while not writes or time.perf_counter() < began + seconds:
                write()
                writes += 1
        finally:
            elapsed_s = time.perf_counter() - began
            ended.set()
    return writes / elapsed_s, sum(reader.result() for reader in readers) / elapsed_s


def column_of(db: kvstore.Client, rounds: int, seconds: float) -> dict[str, str]:
    """Return a store's cell for each row."""
    db.put_many(dict.fromkeys(KEYS, "x" * 80))
    queue = Queue(db, "jobs")

    def run_job() -> None:
        queue.put("job")
        job = queue.take()
        job.done()

    writes: dict[str, Callable[[], object]] = {"puts": lambda: db.put("key", 1), "jobs": run_job}
    reads: dict[str, Callable[[str], object] | None] = {
        "alone": None,
        f"beside {READERS} threads that get": db.get,
        f"beside {READERS} threads that scan": lambda key: db.scan_page("{t}", start=key, limit=20),
    }
    cells = {}
    for write_name, write in writes.items():
        for read_name, read in reads.items():
            results = [rates(write, read, seconds) for _ in range(rounds)]
            write_rate, read_rate = map(median, zip(*results, strict=True))
            beside = "" if read is None else f" ({read_rate:,.0f})"
            cells[f"{write_name} {read_name}"] = f"{write_rate:,.0f}{beside}"
    return cells


def readers_table(folder: str, rounds: int, seconds: float) -> str:
    """Return the table for the default number of slots and for one, with stores below `folder`."""
    columns = []
    for slot_count in (None, 1):
        path = f"{folder}/readers-{slot_count}"
        with kvstore.open(path, durability="os", timeout=60, slot_count=slot_count) as db:
            columns.append(column_of(db, rounds, seconds))
    rows = [[row, *(column[row] for column in columns)] for row in columns[0]]
    return table(['per second with "os" (and reads)', "ringkv", "ringkv, one slot"], rows)
