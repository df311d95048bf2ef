"""Raises the number of copies in the topology change that adds a cluster's third machine.

`topology.copies` has the rule. The member that handles the join asks all nodes, including the new
one, about their disks. Unless each of them confirms that it has room, the node joins without more
copies, and `kvstore status` reports a cluster that is left with too few.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from kvstore.cluster.limits import REPLICAS_DEFAULT
from kvstore.cluster.topology.copies import (
    DiskUse,
    lacking_room,
    reaches_three_machines,
    with_more_copies,
)
from kvstore.cluster.topology.document import Node, Topology
from kvstore.common.log import get_logger
from kvstore.errors import SetupError
from kvstore.node.dependencies import Dependencies
from kvstore.node.membership.copies_record import CopiesRecord
from kvstore.node.membership.founding import ask
from kvstore.node.roster import Roster
from kvstore.wire.protocol import Report, ReportQuery

log = get_logger(__name__)

TIMEOUT_MS: Final = 4_000
"""For the choice, and again for the reports. Both fit into the time of a topology change."""


class _Figures(msgspec.Struct, frozen=True):
    id: int
    slots_held: int
    disk_bytes: int


class _Report(msgspec.Struct, frozen=True):
    """The fields of `status.node_report.NodeReport` that matter here."""

    figures: _Figures
    room_bytes: int
    disk: int
    copies_wanted: int


class Growth:
    """Decides whether a join also raises the number of copies.

    Args:
        deps: What all components of the node share.
        record: Has the operator's choice.
        own_report: Returns this node's report as JSON, with the history since a Unix time.
    """

    def __init__(
        self,
        deps: Dependencies,
        record: CopiesRecord,
        roster: Roster,
        own_report: Callable[[int], Awaitable[bytes]],
    ) -> None:
        self._deps = deps
        self._record = record
        self._roster = roster
        self._own_report = own_report

    async def planned(self, before: Topology, joined: Topology) -> Topology:
        """Return the topology after a join, assuming that the disks have room.

        Raises:
            Unavailable: the operator's choice cannot be read.
        """
        if not reaches_three_machines(before, joined):
            return joined
        wanted = await self._record.read(TIMEOUT_MS) or self._record.known()
        grown: Topology = await self._deps.offload(with_more_copies, joined, wanted)
        return grown

    async def decided(self, before: Topology, joined: Topology) -> Topology:
        """Return the topology to commit for a join: ``joined``, or the same with more copies.

        Raises:
            Unavailable: the operator's choice cannot be read.
        """
        if not reaches_three_machines(before, joined):
            return joined
        chosen = await self._record.read(TIMEOUT_MS)
        if chosen is not None and chosen <= joined.replicas:
            return joined
        reports = await asyncio.gather(*map(self._report_of, joined.nodes))
        uses = {
            node.id: DiskUse(
                report.disk, report.figures.slots_held, report.figures.disk_bytes, report.room_bytes
            )
            for node, report in zip(joined.nodes, reports, strict=True)
            if report is not None
        }
        if unknown := [node.name for node in joined.nodes if node.id not in uses]:
            _warn("some nodes do not respond", unknown)
            return joined
        # The founders may not have recorded their choice yet.
        wanted = chosen or min(report.copies_wanted for report in reports if report is not None)
        grown: Topology = await self._deps.offload(with_more_copies, joined, wanted)
        if grown is not joined and (lacking := lacking_room(grown, uses)):
            _warn("some disks lack room", [n.name for n in joined.nodes if n.id in lacking])
            return joined
        return grown

    async def _report_of(self, node: Node) -> _Report | None:
        now_s = self._deps.clock.unix_ms() // 1_000
        # A node that is still joining answers only callers that name no cluster.
        hello = msgspec.structs.replace(
            self._roster.hello("node"), cluster_id="", takes_answers=False
        )
        if node.id == hello.node:
            return msgspec.json.decode(await self._own_report(now_s), type=_Report)
        query = ReportQuery(id=1, since_s=now_s)
        try:
            answer = await ask(node.address, hello, query, self._deps.dialler, TIMEOUT_MS / 1_000)
        except OSError, SetupError:
            return None
        if not isinstance(answer, Report):
            return None
        report = msgspec.json.decode(answer.document, type=_Report)
        return report if report.figures.id == node.id else None


def _warn(reason: str, nodes: list[str]) -> None:
    log.warning(
        "a third machine joins, but the number of copies stays",
        because=reason,
        nodes=nodes,
        fix=f"correct that, and run kvstore rebalance --copies {REPLICAS_DEFAULT}",
    )
