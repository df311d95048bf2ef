"""Limits the parts of large values that HTTP requests read or store at the same time.

A transfer moves a *window* of parts between its buffer (`spool`) and the cluster in each step. All
transfers in one direction share `PARTS_MAX` parts equally; if there are more transfers than parts,
their steps wait in a FIFO queue.

A step never waits for an HTTP client, so a stalled client blocks no other. A step's timeout begins
when it leaves the queue.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from kvstore.client.large_values.uploads import WINDOW_PARTS
from kvstore.cluster.large_values import PART_BYTES

PARTS_MAX: Final = 2 * WINDOW_PARTS
"""Two full windows keep a node busy. A part needs up to six times its size in memory."""


class Transfers:
    """All downloads, or all uploads, of a node. They are apart so that reads never await a sync."""

    def __init__(self) -> None:
        self.count = 0
        self.step_permits = asyncio.Semaphore(PARTS_MAX)

    @contextmanager
    def counted(self) -> Iterator[None]:
        """Count a transfer while it runs."""
        self.count += 1
        try:
            yield
        finally:
            self.count -= 1

    @property
    def window_bytes(self) -> int:
        """The size of a step that begins now: a whole number of parts."""
        return max(1, min(PARTS_MAX // self.count, WINDOW_PARTS)) * PART_BYTES
