"""How fast the disk and the links of each node are, as the nodes themselves report it (rule 37).

A timer that waits for fsyncs must allow for their present duration, or on slow disks it would
abandon the same work for ever. Most of these fsyncs happen on other nodes, so each node reports its
time to all peers. The time is rounded, so that a report seldom changes, and never for a fast disk.

Reports may be late. Safety does not depend on them.
"""

from collections.abc import Collection
from collections.abc import Set as AbstractSet
from typing import Annotated

import msgspec

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.limits import NODES_MAX

FAST_SYNC_MS = 64
"""The fixed part of each timer covers fsyncs up to this time."""

SYNC_MS_MAX = 8_192
"""The longest fsync that timers allow for, so that a hung disk keeps no keys locked."""

STEP_SYNCS = 2
"""A durable step may wait for the running fsync, and then for its own."""

TRANSACTION_STEPS = 3
"""Durable steps of a transaction: intent, decision and `Finish`. On slow disks, their time is added
to each timer that waits for a transaction."""


class SpeedReport(msgspec.Struct, frozen=True, array_like=True):
    """A node's own measurements.

    Attributes:
        sync_ms: The time of its last or running fsync, from `rounded_sync_ms`.
        congested: The peers to which its link is congested.
        backlog_percent: Its `DiskBacklog.percent`.
    """

    sync_ms: Annotated[int, msgspec.Meta(ge=0, le=SYNC_MS_MAX)] = 0
    congested: Annotated[tuple[NodeId, ...], msgspec.Meta(max_length=NODES_MAX)] = ()
    backlog_percent: Annotated[int, msgspec.Meta(ge=0)] = 0

    @property
    def is_fast(self) -> bool:
        """Whether the node has measured no delay."""
        return not (self.sync_ms or self.congested)


def rounded_sync_ms(sync_ms: int) -> int:
    """Round an fsync time up to a power of two, at most `SYNC_MS_MAX`; 0 for a fast one.

    >>> [rounded_sync_ms(ms) for ms in (64, 65, 512, 600, 60_000)]
    [0, 128, 512, 1024, 8192]
    """
    return min(1 << (sync_ms - 1).bit_length(), SYNC_MS_MAX) if sync_ms > FAST_SYNC_MS else 0


class Speeds:
    """The last `SpeedReport` of each node, including this one.

    Args:
        reachable: The nodes that this node can reach now.
    """

    def __init__(self, reachable: AbstractSet[NodeId]) -> None:
        self._reachable = reachable
        self._reports: dict[NodeId, SpeedReport] = {}
        self._delayed: set[NodeId] = set()
        """The nodes whose report is not fast."""
        self._backlogs: dict[NodeId, int] = {}
        """The backlog in percent of each node that reports one."""

    def learn(self, node: NodeId, report: SpeedReport | None) -> None:
        """Replace a node's report; None removes it."""
        self._delayed.discard(node)
        self._backlogs.pop(node, None)
        if report is None:
            self._reports.pop(node, None)
            return
        self._reports[node] = report
        if not report.is_fast:
            self._delayed.add(node)
        if report.backlog_percent:
            self._backlogs[node] = report.backlog_percent

    def peer_backlogs(self, me: NodeId) -> list[int]:
        """Return the compaction backlogs, in percent, that the other reachable nodes report."""
        backlogs = self._backlogs.items()
        return [percent for node, percent in backlogs if node != me and node in self._reachable]

    def reports(self) -> dict[NodeId, SpeedReport]:
        """Return the reports of the reachable nodes."""
        return {node: each for node, each in self._reports.items() if node in self._reachable}

    def are_all_fast(self) -> bool:
        """Whether no reachable node reports a delay."""
        return self._delayed.isdisjoint(self._reachable)

    def step_ms(self, node: NodeId) -> int:
        """Return the time to allow for one durable step on a node; 0 if it is fast or unknown."""
        report = self._reports.get(node)
        return 0 if report is None else STEP_SYNCS * report.sync_ms

    def commit_ms(self, members: Collection[NodeId], unlinked: Collection[NodeId] = ()) -> int:
        """Return the time to allow for one durable step on the fastest majority of these members.

        If another node takes the step, pass the nodes that it cannot reach as ``unlinked``. Returns
        0 if no majority is reachable, because more time would not help.
        """
        reachable = [node for node in members if node in self._reachable]
        linked = [node for node in reachable if node not in unlinked]
        last_needed = len(members) // 2
        times_ms = sorted(map(self.step_ms, linked if last_needed < len(linked) else reachable))
        return times_ms[last_needed] if last_needed < len(times_ms) else 0

    def slowest_step_ms(self) -> int:
        """Return the longest `step_ms` of the reachable nodes, for work that may need any node."""
        return max(map(self.step_ms, self._reachable))
