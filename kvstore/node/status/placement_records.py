"""What a node tells operators: the topology, moves of slots, and which nodes the slots need.

All of it is the view of one node. Only a slot's primary knows its members, so a view of the whole
cluster combines the answers of all nodes.
"""

from collections.abc import Sequence

import msgspec

from kvstore.cluster.limits import NODE_WEIGHT_DEFAULT
from kvstore.cluster.topology.changes import Leave, Remove, Setting, Stay, Together

OperatorChange = Leave | Stay | Remove | Setting | Together
"""Changes that an operator may request. Nodes join, and change their addresses, by themselves."""


class Newcomer(
    msgspec.Struct, frozen=True, tag="join", forbid_unknown_fields=True, omit_defaults=True
):
    """A hypothetical new node, used to plan which slots would move if it joined the cluster.

    If ``machine`` is empty, the node is assumed to be on a new machine. The exception is a cluster
    that runs on a single machine: then the node is assumed to be on that machine too.
    """

    name: str
    zone: str = ""
    weight: float = NODE_WEIGHT_DEFAULT
    machine: str = ""


PlannedChange = OperatorChange | Newcomer


class TopologyNode(msgspec.Struct, frozen=True):
    """A node as the topology lists it.

    ``joined`` is the topology's epoch (version number) at which the node joined the cluster.
    """

    id: int
    name: str
    address: str
    http_address: str
    zone: str
    weight: float
    state: str
    joined: int


class TopologyStatus(msgspec.Struct, frozen=True):
    """The newest topology that a node knows, in the format shown to operators.

    ``voters`` names the nodes that replicate the system slot, which stores the topology itself
    (rule 17 of `protocol.md`).
    """

    cluster: str
    cluster_id: str
    epoch: int
    slot_count: int
    replicas: int
    paused: bool
    copy_bytes_per_s: int
    away_after_s: int
    voters: list[str]
    nodes: list[TopologyNode]
    primary_zone: str = ""


class MoveStatus(msgspec.Struct, frozen=True):
    """The status of one slot that is moving to other nodes, as its primary sees it.

    ``stage`` is "waiting", "copying" or "joint". In the joint stage, a commit needs a majority of
    both the old and the new replicas. ``waits_for`` names the nodes that block the move because
    they are down or slow, or their disks are full.
    """

    slot: int
    stage: str
    members: list[str]
    learners: list[str]
    wanted: list[str]
    urgent: bool
    copied_bytes: int
    copied_records: int
    waits_for: list[str] = []


class MovesStatus(msgspec.Struct, frozen=True):
    """The progress of moving the slots that a node leads to where the topology assigns them.

    Attributes:
        copies: The number of slot copies still to make.
        copies_bytes: The estimated number of bytes still to send for those copies.
        copied_bytes_total: The bytes copied since the node started.
        done_total: The moves completed since the node started.
        moves: Some of the pending moves, those in progress first.
        placed: Whether these numbers are complete: the node has compared its slots with the newest
            topology, and knows the primary of each slot.
        sent_bytes_per_s: The copy rate over the last few seconds.
        seconds_left: The time left at that rate; None if it is unknown or moves are paused.
        slow_nodes: The names of the nodes that lead last, because they are or were slow.
    """

    node: str
    epoch: int
    paused: bool
    copy_bytes_per_s: int
    slots: int
    copies: int
    copies_bytes: int
    copied_bytes_total: int
    done_total: int
    moves: list[MoveStatus]
    placed: bool = True
    sent_bytes_per_s: float = 0.0
    seconds_left: float | None = None
    slow_nodes: list[str] = []


class MovesReport(msgspec.Struct, frozen=True):
    """A summary of the slot moves of one or more nodes; ``seconds_left`` is None if unknown."""

    slots: int = 0
    copies: int = 0
    sent_bytes_per_s: float = 0.0
    seconds_left: float | None = None
    paused: bool = False


def total_moves(nodes: Sequence[MovesStatus | MovesReport]) -> MovesReport:
    """Add up the slot moves of several nodes. The time left is the longest of any node."""
    times = [node.seconds_left for node in nodes if node.slots]
    known = [seconds for seconds in times if seconds is not None]
    return MovesReport(
        slots=sum(node.slots for node in nodes),
        copies=sum(node.copies for node in nodes),
        sent_bytes_per_s=sum(node.sent_bytes_per_s for node in nodes),
        seconds_left=max(known, default=0.0) if len(known) == len(times) else None,
        paused=any(node.paused for node in nodes),
    )


class ConfigStatus(msgspec.Struct, frozen=True):
    """A group of slots that are replicated on the same nodes.

    Nodes are given by id, because a node that replaces a lost one takes over its name.

    Attributes:
        sets: The nodes that count for a quorum: one set, or the old and the new set while the slots
            move to other nodes.
        learners: The nodes that receive a copy, but do not count for a quorum yet.
        slots: The number of slots in the group.
        wanted: Whether the slots are already on the nodes that the topology assigns them to.
        behind: The nodes whose copies of these slots have not caught up with the primary.
    """

    sets: list[list[int]]
    learners: list[int]
    slots: int
    wanted: bool
    behind: list[int] = []


class LossStatus(msgspec.Struct, frozen=True):
    """A possible failure, and the number of slots that it would make unavailable.

    ``failed`` names one node, two nodes, one zone or two zones; ``kind`` says which. For a pair,
    ``slots`` leaves out the slots that either failure alone would make unavailable.
    """

    kind: str
    failed: list[str]
    slots: int


class QuorumsStatus(msgspec.Struct, frozen=True):
    """One node's report on the replicas of its slots, and on the failures that threaten them.

    All counts include the system slot (cluster metadata).

    Attributes:
        led: The number of slots that this node leads.
        configs: The slots that this node leads, grouped by the nodes that replicate them.
        unled: The number of slots for which this node knows no primary.
        unled_configs: The slots that have no known primary but have a copy on this node, grouped in
            the same way.
        losses: Possible node and zone failures. Each entry counts the slots led by this node that
            the failure would make unavailable. For the whole cluster, add up all nodes' counts.
        full: Whether this node's disk is full, so that it takes part in no writes.
        catching_up: For each reachable node, by name, the number of slots led by this node in which
            its replica has been lagging for some seconds.
    """

    node: str
    epoch: int
    led: int
    total: int
    configs: list[ConfigStatus]
    unled: int
    unled_configs: list[ConfigStatus]
    losses: list[LossStatus]
    full: bool = False
    catching_up: dict[str, int] = {}


class ShareStatus(msgspec.Struct, frozen=True):
    """How many slots one node holds and leads, before and after a planned topology change.

    ``receives`` and ``sends`` count the slot copies that the node would transfer.
    """

    node: str
    held_before: int
    held_after: int
    led_before: int
    led_after: int
    receives: int
    sends: int


class PlanStatus(msgspec.Struct, frozen=True):
    """The slots and data that a planned topology change would move between nodes.

    ``seconds`` is the estimated duration, based on the speed of earlier moves.
    """

    reason: str
    slots: int
    copies: int
    copies_bytes: int
    seconds: float
    nodes: list[ShareStatus]
