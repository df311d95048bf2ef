"""Counters of the requests and connections at the ports.

Counting must cost almost nothing, so the ports add to plain integers. `kvstore.http.exposition`
turns them into Prometheus metrics on request.

The values of labels come from fixed sets (entry points, operations, outcomes, reasons), never from
a request, so that no client can make the node use more and more memory.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from typing import Final

LATENCY_BOUNDS_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.1, 0.5, 1.0, 5.0)
"""Upper bounds of the latency buckets: close together where most answers fall, and few in all."""

FROM_OTHER_NODES: Final = "peer"
"""The entry point of requests that other nodes forward."""


class Tally:
    """Counts the requests for one operation at one entry point, with outcomes and latencies."""

    __slots__ = ("_seconds", "buckets", "outcomes")

    def __init__(self) -> None:
        self.outcomes: Counter[str] = Counter()
        self.buckets = [0] * (len(LATENCY_BOUNDS_S) + 1)
        self._seconds = 0.0

    def add(self, outcome: str, seconds: float, count: int = 1) -> None:
        """Record `count` requests with this outcome and latency. Takes less than a microsecond."""
        self.outcomes[outcome] += count
        self.buckets[bisect_left(LATENCY_BOUNDS_S, seconds)] += count
        self._seconds += seconds * count

    def histogram(self) -> tuple[list[tuple[str, float]], float]:
        """Return the cumulative latency buckets for Prometheus, and the latency sum in seconds."""
        total = 0
        buckets = []
        for bound, count in zip((*LATENCY_BOUNDS_S, "+Inf"), self.buckets, strict=True):
            total += count
            buckets.append((str(bound), float(total)))
        return buckets, self._seconds


class Traffic:
    """Counts a node's requests and connections by entry point: HTTP, clients or peers.

    In the metrics, the entry point is the label ``door``. A node has one `Traffic` object for its
    HTTP port, and another for the port that clients and peers share.
    """

    def __init__(self) -> None:
        self.tallies: defaultdict[tuple[str, str], Tally] = defaultdict(Tally)
        """The counter of each operation at each entry point."""
        self.reads = 0
        """Keys read for this node's own callers, wherever the keys are stored; a scan counts once.

        Requests `FROM_OTHER_NODES` are left out, so the sum over all nodes counts each read once.
        The port of clients and peers also counts the calls in this process, such as those of HTTP.
        """
        self.writes = 0
        """Writes for this node's own callers, counted like `reads`."""
        self.open: Counter[str] = Counter()
        self.accepted: Counter[str] = Counter()

    def tally(self, entry_point: str, operation: str) -> Tally:
        """Return the counter of an operation at an entry point, creating it on first use."""
        return self.tallies[entry_point, operation]

    def connection_opened(self, entry_point: str) -> None:
        """Count an accepted connection."""
        self.open[entry_point] += 1
        self.accepted[entry_point] += 1

    def connection_closed(self, entry_point: str) -> None:
        """Count the end of a connection."""
        self.open[entry_point] -= 1


class Metrics:
    """A node's counters of HTTP requests and connections, and of rejected inputs by reason."""

    def __init__(self) -> None:
        self.http = Traffic()
        """The requests of the HTTP port; the node counts those of its own port."""
        self.refusals: Counter[str] = Counter()

    def refused(self, reason: str) -> None:
        """Count a rejected input. `reason` is a metric label, so it must come from a fixed set."""
        self.refusals[reason] += 1
