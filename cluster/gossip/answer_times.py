"""Estimate how long other nodes take to answer, so that a distant node is not taken for dead.

The estimate is that of TCP (Jacobson and Karels, "Congestion Avoidance and Control", SIGCOMM 1988;
RFC 6298, section 2): a smoothed answer time plus four times its smoothed deviation. A node keeps
one estimate for all members, because it measures each single member too rarely. If some members are
near and some are far, the deviation is large enough for the far ones.

A late answer counts too, but as at most twice the estimate. Otherwise one node that was frozen for
a while would lengthen the timeouts for all nodes.

The *distance* is a separate figure: the round-trip time of the network alone. Load only adds to an
answer time, so the quickest answer of a member shows its distance (as in BBR; Cardwell and others,
2016).
"""

from collections.abc import Iterable
from statistics import median_high
from typing import Final

from kvstore.cluster.ballot import NodeId

PING_EXPIRY_MS: Final = 2_000
"""An unanswered ping is forgotten after this time, which is longer than any network round trip."""


class AnswerTimes:
    """An estimate of the round-trip time to other members, measured with this node's own pings.

    Args:
        probe_timeout_ms: The configured timeout of a ping. If answers take longer, for example
            between data centres, `extra_ms` says how much to add to it.
    """

    def __init__(self, probe_timeout_ms: int) -> None:
        assert probe_timeout_ms > 0
        self._probe_timeout_ms = probe_timeout_ms
        self._smoothed_ms = 0.0
        self._deviation_ms = 0.0
        self._pinged_ms: dict[tuple[NodeId, int], int] = {}
        self._quickest_ms: dict[NodeId, int] = {}
        self._latest_ms: dict[NodeId, int] = {}
        self.distance_ms = 0
        """The median, over all members, of the fastest round trip to each."""

    @property
    def extra_ms(self) -> int:
        """The time to add to the configured probe timeout to allow for slow or distant members.

        It is 0 if the measured response times fit within the configured timeout.
        """
        return max(0, int(self._smoothed_ms + 4 * self._deviation_ms) - self._probe_timeout_ms)

    def slowest_ms(self, nodes: Iterable[NodeId]) -> int:
        """Return the longest time that one of these nodes took for its latest answer."""
        return max([self._latest_ms.get(node, 0) for node in nodes], default=0)

    def note_ping(self, node: NodeId, number: int, now_ms: int) -> None:
        """Record the time at which the ping with this number is sent to the node."""
        while self._pinged_ms and next(iter(self._pinged_ms.values())) < now_ms - PING_EXPIRY_MS:
            del self._pinged_ms[next(iter(self._pinged_ms))]
        self._pinged_ms[node, number] = now_ms

    def note_answer(self, node: NodeId, number: int, now_ms: int) -> None:
        """Record the round-trip time of a ping that the node answered directly.

        An answer that another node relayed says nothing about the round-trip time.
        """
        pinged_ms = self._pinged_ms.pop((node, number), None)
        if pinged_ms is None:
            return
        self._latest_ms[node] = min(now_ms - pinged_ms, PING_EXPIRY_MS)
        if now_ms - pinged_ms < self._quickest_ms.get(node, PING_EXPIRY_MS):
            self._quickest_ms[node] = now_ms - pinged_ms
            self.distance_ms = median_high(self._quickest_ms.values())
        took_ms = min(now_ms - pinged_ms, 2 * (self._probe_timeout_ms + self.extra_ms))
        self._deviation_ms += (abs(took_ms - self._smoothed_ms) - self._deviation_ms) / 4
        self._smoothed_ms += (took_ms - self._smoothed_ms) / 8

    def forget(self, node: NodeId) -> None:
        """Forget the round-trip time of a node that has left the cluster."""
        self._quickest_ms.pop(node, None)
        self._latest_ms.pop(node, None)
