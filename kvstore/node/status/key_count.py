"""Counts the keys that a node holds.

RocksDB counts overwritten and deleted records until it compacts them, so its estimate may be
several times too high. So this module counts each slot again that has changed. For a slot that is
still waiting, it knows the number of operations since the last count, and assumes that each added
as many keys as in the slots that were counted last.

Counting reads the records, so it happens only on request: each request for the number starts one
pass over the changed slots, which continues in the background within a budget. The budget is in
microseconds of CPU time, estimated from what was read; a measured time would make simulations
differ from run to run. Waits for the disk are measured and added. A large slot rests after each
count, so that a single put does not make every copy read the whole slot again.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from statistics import fmean
from typing import Final, NamedTuple

from kvstore.cluster.large_values import PART_BYTES
from kvstore.cluster.replication.slot import Slot
from kvstore.cluster.replication.store import Damage, scanned_bytes
from kvstore.storage.tick_store import TickStore

PAGE_ROWS: Final = 256
PAGE_BYTES: Final = 131_072
"""Limits on the rows and bytes of one read from the store."""

PAGE_US: Final = 15
ROW_US: Final = 1
BYTES_PER_US: Final = 500
"""Estimated CPU time of a read: a fixed cost, a cost per record, and a cost by size."""

BUSY_US_PER_MS: Final = 10
IDLE_US_PER_MS: Final = 50
"""CPU budget of background counting: 1 % of a core, and 5 % while the node is idle."""

STEP_US: Final = 2_500
"""Limit on the CPU time for counting in one iteration of the event loop."""

RESERVE_US: Final = 200_000
"""Extra CPU budget for counting while a report waits: enough for about 150,000 small keys. It is
refilled at the rate of `BUSY_US_PER_MS`."""

REPORT_MS_MAX: Final = 300
"""Limit on the time that a report waits for counting. Other nodes wait 0.8 s for the report."""

REST_FACTOR: Final = 200
"""A slot that takes more than `STEP_US` to count rests for this multiple of that time, which limits
it to 0.5 % of a core."""

US_PER_WRITE: Final = 100
"""The rest ends early once the node has written one record for each 100 us of the count. So a slot
of small records rests only while less than 1 % of its keys can have changed."""

PARTS_MAX: Final = 65_536
"""Limit on the parts of large values that are listed to estimate the size of a slot."""

SAMPLE_SLOTS: Final = 128
"""The number of recently counted slots from which the growth of the others is estimated."""


class Count(NamedTuple):
    """The result of counting one slot's keys.

    ``prefix`` and ``sequence`` are the slot's key prefix and log sequence number when it was
    counted. ``cost_us`` is the estimated CPU time of the count.
    """

    prefix: bytes
    sequence: int
    keys: int
    size_bytes: int = 0
    cost_us: int = 0


class Rest(NamedTuple):
    """A large slot is not counted again before this time or this value of the write counter."""

    until_ms: int
    until_written_total: int
    begun_written_total: int


class KeyCount:
    """Counts the keys in a node's slots on request, within a CPU budget.

    Args:
        store: Reads the records.
        slots: All slots, indexed by number. An item is None if this node has no copy of that slot.
        slot_count: The number of slots for user keys, which come first in ``slots``.
        now_ms: Monotonic time in milliseconds.
    """

    def __init__(
        self,
        store: TickStore,
        slots: Sequence[Slot | None],
        slot_count: int,
        now_ms: Callable[[], int],
    ) -> None:
        self._store = store
        self._slots = slots
        self._now_ms = now_ms
        self._counts = [Count(prefix=b"", sequence=0, keys=0)] * slot_count
        self._rests: dict[int, Rest] = {}
        self._is_requested = False
        """Whether somebody has asked for the number since this pass began."""
        self._queue: list[int] = []
        """The slots that this pass still has to count. The last one is next."""
        self._begin = b""
        """The key to continue from in the next slot; empty at its start."""
        self._so_far = self._counts[0]
        """The keys found so far in that slot."""
        self._begun_written_total = 0
        """The store's write counter when the count of that slot began."""
        self._growths: deque[float] = deque(maxlen=SAMPLE_SLOTS)
        """The keys added per operation, in each of the slots that were counted last."""
        self._ticked_ms = now_ms()
        self._written_total = store.written_total
        """The store's write counter at the last tick."""
        self._budget_us = 0
        self._reserve_us = RESERVE_US

    @property
    def is_behind(self) -> bool:
        """Whether a pass is unfinished, or another one is requested."""
        return bool(self._queue) or self._is_requested

    def tick(self, *, is_idle: bool) -> None:
        """Renew the CPU time budget that `step` spends.

        Args:
            is_idle: Whether no client is using this node. Counting gets a larger budget if the node
                is idle and has stored no writes, including replicated ones, since the last call.
        """
        now_ms = self._now_ms()
        elapsed_ms = now_ms - self._ticked_ms
        self._ticked_ms = now_ms
        is_idle = is_idle and self._written_total == self._store.written_total
        self._written_total = self._store.written_total
        self._reserve_us = min(self._reserve_us + BUSY_US_PER_MS * elapsed_ms, RESERVE_US)
        if self.is_behind:
            pace = IDLE_US_PER_MS if is_idle else BUSY_US_PER_MS
            self._budget_us = min(self._budget_us + pace * elapsed_ms, STEP_US)
        else:
            self._budget_us = min(self._budget_us, 0)

    @property
    def has_step(self) -> bool:
        """Whether slots await counting, and the budget allows it."""
        return self._budget_us > 0 and self.is_behind

    def step(self, interval_ms: int) -> None:
        """Continue counting the keys of the slots that have changed; see `SteppedWork`."""
        self._budget_us -= self._count(min(self._budget_us, IDLE_US_PER_MS * interval_ms))

    async def catch_up(self) -> None:
        """Count keys faster than usual for up to `REPORT_MS_MAX`, because a status report waits.

        The aim is to report an exact count right after a bulk import. This returns early if the
        store is written to meanwhile, because an exact count is impossible during writes.
        """
        written_total = self._store.written_total
        until_ms = self._now_ms() + REPORT_MS_MAX
        self._is_requested = True
        while self.is_behind and self._reserve_us > 0 and self._now_ms() < until_ms:
            await asyncio.sleep(0)
            if self._store.written_total != written_total:
                return
            self._reserve_us -= self._count(STEP_US)

    def estimate(self, engine_estimate: int) -> tuple[int, bool]:
        """Return the estimated number of keys on this node, and whether it is accurate to 1 %.

        Args:
            engine_estimate: The storage engine's rough number of records. It is returned as the
                estimate until the first slot has been counted.
        """
        self._is_requested = True
        if not self._queue:
            self._begin_pass()
        self._count(STEP_US)
        changes = self._changes()
        # A resting slot is not extrapolated: each written record changes at most one of its keys.
        rests = [self._rests[number] for number in changes if number in self._rests]
        written_total = self._store.written_total
        written = max((written_total - rest.begun_written_total for rest in rests), default=0)
        operations = sum(count for number, count in changes.items() if number not in self._rests)
        if operations and not self._growths:
            return engine_estimate, not engine_estimate
        keys = sum(
            count.keys
            for slot, count in zip(self._slots, self._counts, strict=False)
            if slot is not None and _has_records(slot)
        )
        growth = fmean(self._growths) if operations else 0.0
        added = min(operations * growth, engine_estimate)  # sequences can jump ahead (R19)
        is_within_a_percent = written + operations * max(abs(growth), 1) <= keys / 100
        return max(round(keys + added), 0), is_within_a_percent

    def record_bytes(self, slot: Slot) -> int:
        """Return the size of a slot's records at their last count; 0 if they were not counted."""
        count = self._counts[slot.number]
        return count.size_bytes if count.prefix == slot.prefix else 0

    def size_bytes(self, slot: Slot) -> int:
        """Estimate the size of a slot with its parts of large values; 0 if it was not counted."""
        count = self._counts[slot.number]
        if count.prefix != slot.prefix:
            return 0
        parts = 0
        with suppress(Damage):  # the background scrub repairs damaged records
            parts = len(self._store.part_keys(slot.prefix, b"", PARTS_MAX))
        return count.size_bytes + parts * PART_BYTES

    def _begin_pass(self) -> None:
        """Queue the changed slots, except those that rest."""
        self._is_requested = False
        now_ms = self._now_ms()
        self._rests = {
            number: rest
            for number, rest in self._rests.items()
            if now_ms < rest.until_ms and self._store.written_total < rest.until_written_total
        }
        self._queue = [number for number in self._changes() if number not in self._rests]

    def _changes(self) -> dict[int, int]:
        """Map each changed slot to the number of operations since its keys were last counted."""
        return {
            number: max(slot.sequence - sequence, 1)
            for number, (prefix, sequence, keys, _, _) in enumerate(self._counts)
            if (slot := self._slots[number]) is not None
            and _has_records(slot)
            and (slot.sequence != sequence or slot.prefix != prefix)
            and (slot.sequence or keys)  # skip slots that were never written
        }

    def _count(self, budget_us: int) -> int:
        """Count the keys of changed slots for about ``budget_us``; return the microseconds used."""
        used_us = 0
        while used_us < budget_us and self.is_behind:
            if self._queue:
                before_us = self._store.waited_us()
                used_us += self._count_page()
                used_us += self._store.waited_us() - before_us
            else:  # refill only an empty queue, so that busy slots do not starve the others
                self._begin_pass()
                used_us += len(self._counts) // 8
        return used_us

    def _count_page(self) -> int:
        """Count the next batch of a queued slot's keys; return the estimated microseconds used."""
        number = self._queue[-1]
        used_us = PAGE_US
        slot = self._slots[number]
        begin = self._begin
        self._begin = b""
        if slot is not None and _has_records(slot):
            if not begin:
                self._so_far = Count(slot.prefix, slot.sequence, keys=0)
                self._begun_written_total = self._store.written_total
            with suppress(Damage):  # the background scrub repairs damaged records
                page = self._store.scan(slot.prefix, begin, PAGE_ROWS, PAGE_BYTES)
                size = scanned_bytes(slot.prefix, page)
                used_us += ROW_US * len(page) + size // BYTES_PER_US
                self._so_far = self._so_far._replace(
                    keys=self._so_far.keys + len(page),
                    size_bytes=self._so_far.size_bytes + size,
                    cost_us=self._so_far.cost_us + used_us,
                )
                if len(page) == PAGE_ROWS or size >= PAGE_BYTES:
                    self._begin = page[-1][0] + b"\0"
                    return used_us
                before = self._counts[number]
                after = self._so_far
                operations = max(after.sequence - before.sequence, 1)
                self._growths.append((after.keys - before.keys) / operations)
                self._counts[number] = after
                if after.cost_us > STEP_US:
                    self._rests[number] = Rest(
                        self._now_ms() + REST_FACTOR * after.cost_us // 1_000,
                        self._begun_written_total + after.cost_us // US_PER_WRITE,
                        self._begun_written_total,
                    )
        self._queue.pop()
        return used_us


def _has_records(slot: Slot) -> bool:
    """Return whether this node has a copy of the slot, and has not deleted it to make room."""
    return slot.holds_state and not slot.is_emptied
