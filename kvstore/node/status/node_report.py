"""What a node reports of itself, for the report on the whole cluster (`status.cluster_report`).

A node reports only what it knows better than others: its figures, the slots that it serves, and
the nodes that it does not reach. What that means for the cluster is not diagnosed here.
"""

from typing import TYPE_CHECKING

import msgspec

from kvstore.cluster.limits import REPLICAS_DEFAULT
from kvstore.errors import Unavailable
from kvstore.node.routing.disk_room import ROOM_BYTES_MAX
from kvstore.node.status.events import Event
from kvstore.node.status.held_slots import HeldSlots
from kvstore.node.status.history import Sample
from kvstore.node.status.placement_records import ConfigStatus, MovesReport, total_moves
from kvstore.node.status.status_records import NodeStatus

if TYPE_CHECKING:
    from kvstore.node.status.history import History
    from kvstore.node.status.placement_queries import PlacementQueries
    from kvstore.node.status.status_board import StatusBoard
    from kvstore.storage.disk_space import DiskSpace


class NodeReport(msgspec.Struct, frozen=True):
    """One node's report on itself; the reports of all nodes are combined into a cluster report.

    Attributes:
        members: The slots that this node leads, grouped by the nodes that replicate them. None if
            the node is not in a cluster.
        is_full: Whether this node's disk is full, so that it takes part in no writes.
        slots: The slots of which this node has a copy. None if the node is not in a cluster yet,
            or has left its cluster.
        down: The state of each node that is not alive according to gossip, by name.
        unlinked: The names of the nodes to which this node has no connection.
    """

    figures: NodeStatus
    history: list[Sample]
    events: list[Event]
    moves: MovesReport = MovesReport()
    members: list[ConfigStatus] | None = None
    is_full: bool = False
    slots: HeldSlots | None = None
    down: dict[str, str] = {}
    unlinked: list[str] = []
    unix_ms: int | None = None
    catching_up: dict[str, int] = {}
    """As in `QuorumsStatus`."""
    placed_epoch: int | None = None
    """The epoch for which the node has counted all its moves; 0 while it is still counting, and
    None if it is not in a cluster."""
    room_bytes: int = 0
    """The free space of the node's disk above its reserve."""
    disk: int = 0
    """Equal for nodes that share a file system; 0 if unknown."""
    copies_wanted: int = REPLICAS_DEFAULT
    """The number of copies that the operator has chosen, if this node knows of a choice."""


def with_room(report: NodeReport, space: DiskSpace | None) -> NodeReport:
    """Return the report with the room on the node's disk. Without a disk, there is no limit."""
    if space is None:
        return msgspec.structs.replace(report, room_bytes=ROOM_BYTES_MAX)
    return msgspec.structs.replace(report, room_bytes=space.room_bytes, disk=space.disk)


async def make_report(
    board: StatusBoard, operator: PlacementQueries, history: History, since_s: int
) -> NodeReport:
    """Build a node's report of its status, recent traffic, slot moves and quorums.

    Args:
        board: Provides the node's metrics and the state of its slots.
        operator: Provides the node's slot moves and the quorums of its slots.
        history: The node's traffic samples and events of the last hour.
        since_s: Unix time in seconds. Only traffic samples after this time are included.
    """
    samples = [sample for sample in history.samples if sample.at_s > since_s]
    events = list(history.events)  # all events, because an old one may have ended since
    try:
        moves = await operator.moves()
        quorums = operator.quorums()
    except Unavailable:  # this node has left the cluster
        return NodeReport(board.status(), samples, events)
    return NodeReport(
        board.status(),
        samples,
        events,
        total_moves([moves]),
        members=quorums.configs,
        is_full=quorums.full,
        slots=board.slots(),
        down=board.down(),
        unlinked=board.unlinked(),
        unix_ms=history.unix_ms(),
        catching_up=quorums.catching_up,
        placed_epoch=moves.epoch if moves.placed else 0,
    )
