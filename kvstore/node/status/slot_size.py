"""Estimates the mean size of a node's slots: the bytes that a copy of one sends.

The size of the disk alone says little. It includes the write-ahead log and deleted records, and
records are compressed. So this module reads slots, up to a limit:

- A small store is read completely.
- If the slots that were read are of similar size, they stand for all: keys are hashed.
- If they are too large for that, or one is much larger than the rest, the size is derived from the
  engine's number of records and from the size of its files.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from statistics import fmean
from typing import Final

from kvstore.cluster.large_values import is_hidden
from kvstore.cluster.replication.slot import Slot
from kvstore.cluster.replication.store import Damage, scanned_bytes
from kvstore.storage.engine import Engine, EngineStats
from kvstore.storage.tick_store import TickStore

PAGE_ROWS: Final = 256
PAGE_BYTES: Final = 131_072
"""Limits of one read, after which the event loop runs again."""

SAMPLE_PAGES: Final = 512
SAMPLE_BYTES: Final = 32 << 20
"""Limits of the sample: about a tenth of a second of work. Reports wait for it."""

SLOT_SHARE_MAX: Final = 0.25
"""A sample is not representative if one slot has more than this share of its bytes."""

WAL_BYTES_MAX: Final = 128 << 20
"""About the largest size of the write-ahead log, whose records are in the tables too."""


@dataclass(slots=True)
class Sample:
    """The sizes measured by reading some of a node's slots, to estimate the mean slot size.

    ``rows`` and ``row_bytes`` are the number and size of the records read, not counting the chunks
    of large values.
    """

    slot_bytes: list[int] = field(default_factory=list)
    is_complete: bool = False
    rows: int = 0
    row_bytes: int = 0


async def mean_slot_bytes(slots: Iterable[Slot | None], store: TickStore, engine: Engine) -> float:
    """Estimate the mean size in bytes of those ``slots`` of which this node has a copy."""
    held = [slot for slot in slots if slot is not None and slot.holds_state]
    written = [slot.prefix for slot in held if slot.sequence]
    if not written:
        return 0.0
    stats = engine.stats()
    sample = await _read_sample(written, store)
    return _total_bytes(sample, len(written), stats) / len(held)


async def _read_sample(prefixes: list[bytes], store: TickStore) -> Sample:
    sample = Sample()
    pages = 0
    total = 0
    for prefix in prefixes:
        sample.slot_bytes.append(0)
        begin = b""
        with suppress(Damage):  # the background scrub repairs damaged records
            while True:
                page = store.scan(prefix, begin, PAGE_ROWS, PAGE_BYTES, hidden=True)
                size = scanned_bytes(prefix, page)
                rows = [len(key) + len(record) for key, record in page if not is_hidden(key)]
                sample.slot_bytes[-1] += size
                sample.rows += len(rows)
                sample.row_bytes += sum(rows)
                pages += 1
                total += size
                if pages > SAMPLE_PAGES or total > SAMPLE_BYTES:
                    return sample
                await asyncio.sleep(0)
                if len(page) < PAGE_ROWS and size < PAGE_BYTES:
                    break
                begin = page[-1][0] + b"\0"
    sample.is_complete = True
    return sample


def _total_bytes(sample: Sample, slots: int, stats: EngineStats) -> float:
    """Estimate the total bytes in ``slots`` slots from a sample and the engine's statistics."""
    read_bytes = sum(sample.slot_bytes)
    if sample.is_complete:
        return read_bytes
    at_least = max(read_bytes, stats.disk_bytes - WAL_BYTES_MAX)
    if max(sample.slot_bytes) <= SLOT_SHARE_MAX * read_bytes:
        return max(at_least, slots * fmean(sample.slot_bytes[:-1]))  # the last slot was cut short
    by_records = stats.records_count * sample.row_bytes / max(sample.rows, 1)
    by_files = stats.disk_bytes * 2 / 3  # the write-ahead log takes 0 to 50 % of the disk usage
    return max(at_least, by_records, by_files)
