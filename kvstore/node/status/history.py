"""A node's last hour in memory: rates and latencies, and what happened to the cluster.

Every few seconds the counters of the ports are compared with their values at the last sample.
Events are found in the same way, once a second, by comparing the states of all nodes with those of
the last check. So no other part of the node has to report events, and an idle node spends only a
few calls a second on this.
"""

from collections import deque
from itertools import pairwise
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from kvstore.common.traffic import FROM_OTHER_NODES, LATENCY_BOUNDS_S
from kvstore.common.units import counted
from kvstore.node.routing.route_table import ABSENT
from kvstore.node.status.events import EVENTS_MAX, Event

if TYPE_CHECKING:
    from collections.abc import Callable

    from kvstore.cluster.ballot import NodeId
    from kvstore.common.traffic import Traffic
    from kvstore.node.clock import Clock
    from kvstore.node.status.status_records import MemberStatus

SAMPLE_MS: Final = 5_000
SAMPLES_MAX: Final = 720
"""Number of samples that are kept: one hour."""

START_GRACE_MS: Final = 10_000
"""Time after its start in which a node records no events of members, which may be starting too."""

CHECK_INTERVAL_MS: Final = 1_000
"""Interval between two checks of the members' states."""

_ERRORS: Final = frozenset(("error", "overloaded", "unavailable", "unknown"))
_DATA_OPERATIONS: Final = frozenset(
    ("atomic", "batch", "delete", "get", "incr", "list", "put", "scan", "touch")
)
"""The operations on data, which the samples count. Other requests, such as those for the status
page or polls of a starting node, say nothing about the service that callers get."""


class Sample(msgspec.Struct, frozen=True, array_like=True):
    """One node's reads, writes and errors per second, and its latencies, since its last sample.

    A forwarded request counts only at the node that the client has asked.
    """

    at_s: int
    reads: float
    writes: float
    errors: float
    median_ms: float
    p99_ms: float


class _Counters(NamedTuple):
    at_ms: int
    reads: int
    writes: int
    errors: int
    buckets: tuple[int, ...]


class History:
    """Keeps a node's recent history: samples of its traffic, and state changes of the members.

    Args:
        clock: The monotonic clock and the wall clock.
        repaired_total: Returns the number of damaged copies that this node has replaced.
        states: Returns the state of each node of the cluster, as this node sees it.
        members: Returns each node's name and state, and the number of slots that it leads.
    """

    def __init__(
        self,
        clock: Clock,
        repaired_total: Callable[[], int],
        states: Callable[[], dict[NodeId, str]],
        members: Callable[[], list[MemberStatus]],
    ) -> None:
        self._clock = clock
        self._repaired_total = repaired_total
        self._states = states
        self._members = members
        self.traffic: list[Traffic] = []
        """The ports whose requests are counted."""
        self.samples: deque[Sample] = deque(maxlen=SAMPLES_MAX)
        self.events: deque[Event] = deque(maxlen=EVENTS_MAX)
        empty_buckets = (0,) * (len(LATENCY_BOUNDS_S) + 1)
        self._last = _Counters(clock.now_ms(), reads=0, writes=0, errors=0, buckets=empty_buckets)
        self._known: dict[str, str] = {}
        """The state of each member by its name."""
        self._known_states: dict[NodeId, str] = {}
        self._repaired = 0
        self._began_ms = clock.now_ms()
        self._checked_ms = self._began_ms

    def unix_ms(self) -> int:
        """Return this node's Unix time in milliseconds, for comparing the clocks of the nodes."""
        return self._clock.unix_ms()

    def tick(self) -> None:
        """Sample the traffic counters and record state changes of members, when each is due."""
        now_ms = self._clock.now_ms()
        is_up = now_ms - self._began_ms >= START_GRACE_MS
        if is_up and now_ms - self._checked_ms >= CHECK_INTERVAL_MS:
            self._checked_ms = now_ms
            states = self._states()
            before = self._known_states
            self._known_states = states
            if states != before:
                self._record_state_changes()
        if now_ms - self._last.at_ms >= SAMPLE_MS:
            self._sample(now_ms)

    def _sample(self, now_ms: int) -> None:
        tallies = [
            tally
            for traffic in self.traffic
            for (entry_point, operation), tally in traffic.tallies.items()
            if entry_point != FROM_OTHER_NODES and operation in _DATA_OPERATIONS
        ]
        reads = sum(traffic.reads for traffic in self.traffic)
        writes = sum(traffic.writes for traffic in self.traffic)
        errors = sum(tally.outcomes[outcome] for tally in tallies for outcome in _ERRORS)
        buckets = tuple(map(sum, zip(*(tally.buckets for tally in tallies), strict=True)))
        last = self._last
        new = _Counters(now_ms, reads, writes, errors, buckets or last.buckets)
        seconds = (now_ms - last.at_ms) / 1_000
        counts = [now - before for now, before in zip(new.buckets, last.buckets, strict=True)]
        self.samples.append(
            Sample(
                self._clock.unix_ms() // 1_000,
                round((new.reads - last.reads) / seconds, 1),
                round((new.writes - last.writes) / seconds, 1),
                round((new.errors - last.errors) / seconds, 1),
                quantile_ms(counts, 0.5),
                quantile_ms(counts, 0.99),
            )
        )
        self._last = new
        count = self._repaired_total() - self._repaired
        if count > 0:
            copies_were = counted(count, "damaged copy was", "damaged copies were", commas=False)
            self._add("good", f"{copies_were} replaced")
            self._repaired += count

    def _record_state_changes(self) -> None:
        """Record an event for each member whose state has changed since the last check."""
        members = {member.name: member for member in self._members()}
        is_first = not self._known
        for name, member in members.items():
            before = self._known.get(name, "")
            state = "leaving" if member.leaving and member.state == "alive" else member.state
            if state == "suspect":  # no event yet: the node may answer again in a moment
                state = before or "alive"
            if state == before:
                pass
            elif state in ABSENT:
                self._end_absence(name)
                level = "problem" if state == "dead" else "warning"
                self._add(level, f"{name} is {state}", node=name, state=state)
            elif before in ABSENT:
                self._end_absence(name)
            elif is_first:
                pass
            elif not before:
                self._add("good", f"{name} has joined")
            elif state == "leaving":
                self._add("warning", f"{name} is leaving")
            self._known[name] = state
        for name in self._known.keys() - members.keys():
            del self._known[name]
            self._end_absence(name)
            self._add("good", f"{name} has left the cluster")

    def _add(self, level: str, text: str, *, node: str = "", state: str = "") -> None:
        self.events.append(Event(self._clock.unix_ms(), level, text, node, state))

    def _end_absence(self, name: str) -> None:
        """Set the end time of the unfinished event that records the downtime of node ``name``.

        This is called when that node is back, or has changed from one down state to another.
        """
        for at, event in enumerate(self.events):
            if event.node == name and event.until_ms is None:
                self.events[at] = msgspec.structs.replace(event, until_ms=self._clock.unix_ms())


def quantile_ms(counts: list[int], part: float) -> float:
    """Estimate a latency quantile in milliseconds from a histogram; 0 if the histogram is empty.

    ``counts`` has the count of each bucket, and ``part`` is the quantile, such as 0.5 for the
    median. The buckets' upper bounds are `LATENCY_BOUNDS_S`. In the example, all 100 latencies are
    in the bucket from 0.5 to 1 ms, so the median is estimated as the middle of that bucket.

    >>> quantile_ms([0, 100, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0.5)
    0.75
    """
    rank = part * sum(counts)
    bounds = (0.0, *LATENCY_BOUNDS_S, 2 * LATENCY_BOUNDS_S[-1])
    passed = 0.0
    for (low, high), count in zip(pairwise(bounds), counts, strict=True):
        if count and passed + count >= rank:
            return round(1_000 * (low + (high - low) * (rank - passed) / count), 2)
        passed += count
    return 0.0
