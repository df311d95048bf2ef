"""Which nodes are much slower than the others, and therefore lead last (rule 38).

A quorum hides one slow member, unless that member is the primary. So each node compares the reports
of `replication.speeds`, and puts every node into one of these states::

    HEALTHY ──outlier──> SUSPECT ──for SUSPECT_MS──> SLOW ──no outlier──> RECOVERING ──> HEALTHY

Only a slow primary is replaced, but only a healthy node gets its slots back. A node may be slow
just while it leads, so each relapse doubles its time of recovery.

The thresholds are heuristics, and nodes may disagree. They affect only which member leads.
"""

from collections.abc import Mapping
from enum import IntEnum
from statistics import median_high
from typing import Literal, NamedTuple

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.replication.speeds import SpeedReport

OUTLIER_SYNC_MS = 512
OUTLIER_FACTOR = 8
"""A disk is an outlier above this time, and from this multiple of the median of all nodes."""

SUSPECT_MS = 2_000
"""All nodes may be getting slow. In this time, the others measure their disks and report."""

RECOVERY_MS = 60_000
RECOVERY_MS_MAX = 32 * RECOVERY_MS
"""The first and the longest time of recovery. A node that stays healthy for the longest time begins
again with the first."""

Cause = Literal["disk", "links"]


class Standing(IntEnum):
    """The states of a node, in the order in which nodes are preferred as primary."""

    HEALTHY = 0
    RECOVERING = 1
    SUSPECT = 2
    SLOW = 3


class Demotion(NamedTuple):
    """Why a node was slow, and when it was last seen to be."""

    cause: Cause
    slow_at_ms: int
    recovery_ms: int

    @property
    def ends_ms(self) -> int:
        """When the node counts as healthy again."""
        return self.slow_at_ms + self.recovery_ms


def outliers(reports: Mapping[NodeId, SpeedReport]) -> dict[NodeId, Cause]:
    """Return the nodes whose disk or links are much slower than those of most nodes."""
    if all(report.is_fast for report in reports.values()):
        return {}
    congested: dict[NodeId, set[NodeId]] = {node: set() for node in reports}
    for node, report in reports.items():
        for peer in reports.keys() & report.congested:
            congested[node].add(peer)
            congested[peer].add(node)
    usual_sync_ms = median_high(report.sync_ms for report in reports.values())
    usual_links = median_high(map(len, congested.values()))
    half_of_links = (len(reports) - 1) // 2
    found: dict[NodeId, Cause] = {}
    for node, report in reports.items():
        if report.sync_ms > OUTLIER_SYNC_MS and report.sync_ms >= OUTLIER_FACTOR * usual_sync_ms:
            found[node] = "disk"
        elif len(congested[node]) > max(half_of_links, usual_links):
            found[node] = "links"
    return found


class SlowNodes:
    """This node's opinion of the `Standing` of all nodes, including itself."""

    def __init__(self) -> None:
        self.standings: dict[NodeId, Standing] = {}
        """The nodes that are not healthy."""
        self._outlier_since_ms: dict[NodeId, int] = {}
        self._demotions: dict[NodeId, Demotion] = {}
        """The last demotion of each node, kept after its end to recognise a relapse."""

    def standing(self, node: NodeId) -> Standing:
        """Return a node's state at the last `update`."""
        return self.standings.get(node, Standing.HEALTHY)

    def having(self, standing: Standing) -> set[NodeId]:
        """Return the nodes in a state other than `Standing.HEALTHY`."""
        return {node for node, found in self.standings.items() if found is standing}

    def may_replace(self, node: NodeId, primary: NodeId) -> bool:
        """Return whether ``node`` is fast enough to take slots from a slow ``primary``."""
        # Congestion can come from the slots' own traffic, and then follows them to each member.
        is_congested = self._demotions[primary].cause == "links"
        return self.standing(node) <= (Standing.HEALTHY if is_congested else Standing.RECOVERING)

    def demotions(self, now_ms: int) -> dict[NodeId, Demotion]:
        """Return the demotions that have not ended."""
        return {node: each for node, each in self._demotions.items() if now_ms < each.ends_ms}

    def update(self, reports: Mapping[NodeId, SpeedReport], now_ms: int) -> None:
        """Advance the states, given the present reports of the reachable nodes."""
        causes = outliers(reports)
        self._outlier_since_ms = {node: self._outlier_since_ms.get(node, now_ms) for node in causes}
        self._demotions = {
            node: each
            for node, each in self._demotions.items()
            if now_ms < each.ends_ms + RECOVERY_MS_MAX
        }
        self.standings = dict.fromkeys(self.demotions(now_ms), Standing.RECOVERING)
        for node, cause in causes.items():
            if now_ms - self._outlier_since_ms[node] < SUSPECT_MS:
                self.standings[node] = Standing.SUSPECT
            else:
                self.standings[node] = Standing.SLOW
                self._demotions[node] = Demotion(cause, now_ms, self._recovery_ms(node, now_ms))

    def _recovery_ms(self, node: NodeId, now_ms: int) -> int:
        last = self._demotions.get(node)
        if last is None:
            return RECOVERY_MS
        is_relapse = now_ms >= last.ends_ms
        return min(2 * last.recovery_ms, RECOVERY_MS_MAX) if is_relapse else last.recovery_ms
