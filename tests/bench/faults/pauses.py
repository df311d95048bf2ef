"""What callers notice in a window of time: the one definition of a pause.

There are three figures, because each of them can hide something:

- *Gap*: the longest time in which no call of the whole load succeeded.
- *Longest call*: the longest time that one caller waited, from call to return. This is what an
  application notices when no node serves a slot.
- *Slot gap*: the longest time between two successful calls on the same slot. It includes the time
  until the load reaches the slot again, so compare it with the same figure of a quiet time.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from tests.bench.common.figures import percentile


class Call(NamedTuple):
    """A successful call: its begin and end on the monotonic clock, and the slots of its keys."""

    begin: float
    end: float
    slots: Sequence[int] = ()
    is_read: bool = False


class Observation(NamedTuple):
    """What the callers noticed."""

    calls: int
    gap_ms: float
    longest_ms: float
    slot_gap_ms: float
    p50_ms: float
    p99_ms: float
    errors: int


def observe(calls: Iterable[Call], begin: float, end: float, errors: int = 0) -> Observation:
    """Evaluate all calls that overlap with a window."""
    inside = sorted(
        (call for call in calls if call.end >= begin and call.begin <= end),
        key=lambda call: call.end,
    )
    gap = slot_gap = 0.0
    last_any = begin
    last: dict[int, float] = {}
    for call in inside:
        gap = max(gap, call.end - last_any)
        last_any = call.end
        for slot in call.slots:
            slot_gap = max(slot_gap, call.end - last.get(slot, call.end))
            last[slot] = call.end
    gap = max(gap, end - last_any)
    waits_ms = sorted(1_000 * (call.end - call.begin) for call in inside) or [0.0]
    p50, p99, longest = (percentile(waits_ms, percent) for percent in (50, 99, 100))
    return Observation(len(inside), 1_000 * gap, longest, 1_000 * slot_gap, p50, p99, errors)
