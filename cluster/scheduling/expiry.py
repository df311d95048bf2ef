"""Delete expired keys in the background, as fast as they were written (rule 7).

Expired keys are deleted when they are read. This task finds those that no client reads. For each
slot that this node leads, `Context.expiries` says when its next record may expire. When the time
comes, the task asks the store's index which keys are due (`Store.expiring`), and reads only their
records. It deletes what has expired as a read would, by an operation that every replica applies.
Keys of one slot that expire together share one operation, so that they use up little of the key
log (rule 5). The index is only a hint: the record decides.

The work is done in *steps* of a few milliseconds, in which the due slots take turns. The timer
begins a step, and if more is due, the next one follows as soon as its deletes have committed. So
an idle node is not held back by the timer, and the replicas are not overrun. Under load, ticks are
long and steps are rare, so a step may also do twice the work that recent writes will cause.
Beyond that work, a step ends once it has waited `STEP_WAIT_US` for the disk.
"""

from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from kvstore.cluster.ballot import Position
from kvstore.cluster.limits import EXPIRY_EXTRA_KEYS_MAX, EXPIRY_SLOT_KEYS_MIN, EXPIRY_TICK_KEYS_MAX
from kvstore.cluster.records import expires_at_ms, expiry_work
from kvstore.cluster.replication.context import Context
from kvstore.cluster.replication.slot import Primary, Slot
from kvstore.cluster.replication.store import STEP_WAIT_US, Damage, check_intact
from kvstore.cluster.replication.writes import delete_expired, note_expiry

EMPTY_CHECK_WORK = 1
"""Work charged for checking a slot in which nothing is due. A new primary checks 2,560 slots in a
second."""

DAMAGE_RETRY_MS = 10_000
"""Delay before expiry retries an unreadable record or index. The scrub repairs records, but not the
index."""


LOCKED_RETRY_MS = 100
"""Delay before expiry retries a locked key (R23)."""


class _Due(NamedTuple):
    """The keys of one slot that the expiry index lists as due for deletion."""

    slot: Slot
    primary: Primary
    expired: list[bytes]
    misplaced: list[tuple[bytes, int, int]]
    """Keys that the index lists as due, but that are not deleted now: (key, time in the index, new
    time or 0)."""


class _Budget:
    """The work that one step may still do. A small record costs 1 (`expiry_work`).

    Waits for the disk never cut the ``credit`` for recent writes, or expiry would fall behind them.
    """

    def __init__(self, credit: int, ctx: Context) -> None:
        self.left = EXPIRY_TICK_KEYS_MAX + credit
        self._waited_us = ctx.store.waited_us
        self._until_us = self._waited_us() + STEP_WAIT_US

    def allows_more_than(self, work: int) -> bool:
        """Return whether the step may continue after this much further work."""
        left = self.left - work
        return left >= EXPIRY_TICK_KEYS_MAX or (left > 0 and self._waited_us() < self._until_us)


class Expiry:
    """Deletes the expired keys in the slots that one node leads.

    Args:
        slots: This node's slots, indexed by slot number; None where it has no copy.
    """

    def __init__(self, slots: Sequence[Slot | None]) -> None:
        self._slots = slots
        self._due_slots: deque[int] = deque()
        """The due slots that this round has not reached yet."""
        self._proposed: dict[int, Position] = {}
        """Slot -> the position of its last deletes."""
        self._awaited: int | None = None
        """The slot whose deletes have to commit before the next step, if more is due."""
        self.is_behind = False
        """Whether the last step left work undone."""

    def tick(self, ctx: Context) -> None:
        """Delete a batch of expired keys, and extend the expiry index if it is incomplete.

        The index is incomplete in a store that an older release wrote. See rule 7 of `protocol.md`.
        """
        if not ctx.store.has_expiry_index and ctx.me not in ctx.disks.without_reserve:
            with suppress(Damage):
                for number in ctx.store.build_expiry_index():
                    note_expiry(number, 0, ctx)
        self._step(ctx)

    def resume(self, ctx: Context) -> None:
        """Continue deleting a backlog of expired keys, once the previous deletes are committed."""
        if self._awaited is not None and not self._is_in_flight(self._awaited):
            self._step(ctx)

    def _step(self, ctx: Context) -> None:
        if not self._due_slots and _is_any_due(ctx):
            self._due_slots.extend(n for n, ms in ctx.expiries.items() if ms <= ctx.unix_ms)
        credit = min(2 * ctx.expiry_work, EXPIRY_EXTRA_KEYS_MAX)
        budget = _Budget(credit, ctx)
        found = self._find(budget, ctx)
        self._awaited = None
        # Only after all reads: reading the index after a write costs an extra batch.
        for due in found:
            self._delete_due(due, ctx)
        is_due = bool(self._due_slots) or _is_any_due(ctx)
        ctx.expiry_work = max(min(credit, budget.left), 0) // 2 if is_due else 0
        if not is_due:
            self._awaited = None
        self.is_behind = is_due or not ctx.store.has_expiry_index

    def _find(self, budget: _Budget, ctx: Context) -> list[_Due]:
        """Collect the expired keys of the slots that are queued for an expiry check."""
        found: list[_Due] = []
        while self._due_slots and budget.allows_more_than(0):
            number = self._due_slots.popleft()
            slot = self._slots[number]
            primary = slot.role if slot is not None else None
            if slot is None or not isinstance(primary, Primary):
                ctx.expiries.pop(number, None)  # the next primary looks at it
            elif slot.serving is not None and not self._is_in_flight(number):
                due = _Due(slot, primary, expired=[], misplaced=[])
                found.append(due)
                read = _read_due(due, budget, ctx)
                budget.left -= max(read, EXPIRY_SLOT_KEYS_MIN) if read else EMPTY_CHECK_WORK
        return found

    def _delete_due(self, due: _Due, ctx: Context) -> None:
        slot, primary, expired, misplaced = due
        for key, from_ms, to_ms in misplaced:
            ctx.store.move_expiry(slot.prefix + key, from_ms, to_ms)
            if to_ms:
                note_expiry(slot.number, to_ms, ctx)
        for first in range(0, len(expired), EXPIRY_TICK_KEYS_MAX):
            delete_expired(slot, primary, expired[first : first + EXPIRY_TICK_KEYS_MAX], ctx)
            self._proposed[slot.number] = slot.position
            self._awaited = slot.number

    def _is_in_flight(self, number: int) -> bool:
        """Return whether the latest deletion of expired keys in slot ``number`` is uncommitted.

        The result is False if this node's term as the slot's primary has ended since.
        """
        slot = self._slots[number]
        last = self._proposed.get(number)
        if slot is None or last is None or not isinstance(slot.role, Primary):
            return False
        return slot.role.ballot == last.established and slot.role.committed < last.sequence


def _is_any_due(ctx: Context) -> bool:
    return bool(ctx.expiries) and min(ctx.expiries.values()) <= ctx.unix_ms


def _read_due(due: _Due, budget: _Budget, ctx: Context) -> int:
    """Collect one slot's expired keys from the expiry index, and schedule the slot's next check.

    Args:
        due: Names the slot, and receives the keys.
        budget: Says when reading stops. At least one key is read.
        ctx: The node's shared state, with the store.

    Returns:
        The total cost of the records that were read.
    """
    number = due.slot.number
    prefix = due.slot.prefix
    now_ms = ctx.unix_ms
    work = 0
    ctx.expiries.pop(number, None)
    try:
        for listed_ms, key in ctx.store.expiring(prefix):
            if listed_ms > now_ms or (work and not budget.allows_more_than(work)):
                note_expiry(number, listed_ms, ctx)
                break
            at_ms, record = _read_expiry(prefix, key, ctx)
            if number in ctx.locks and ctx.locks[number].is_locked(key):  # R23
                at_ms = now_ms + LOCKED_RETRY_MS
            work += expiry_work(record)
            if 0 < at_ms <= now_ms and at_ms == listed_ms:
                due.expired.append(key)
            else:
                due.misplaced.append((key, listed_ms, at_ms))
    except Damage:
        note_expiry(number, now_ms + DAMAGE_RETRY_MS, ctx)
    return work


def _read_expiry(prefix: bytes, key: bytes, ctx: Context) -> tuple[int, bytes]:
    """Return a key's expiry time in Unix milliseconds (0: never) and its record.

    For a corrupt record, return a time `DAMAGE_RETRY_MS` from now and empty bytes. The caller then
    checks the key again later instead of deleting it.
    """
    try:
        record = ctx.store.read(prefix + key)
        if record is None:
            return 0, b""
        check_intact(key, record)
    except Damage:
        return ctx.unix_ms + DAMAGE_RETRY_MS, b""
    return expires_at_ms(record), record
