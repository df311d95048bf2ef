"""What a node tells operators: the topology, moves of slots, and which nodes the slots need.

All of it is the view of one node. Only a slot's primary knows its members, so a view of the whole
cluster combines the answers of all nodes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from kvstore.cluster.limits import NODE_WEIGHT_DEFAULT
from kvstore.cluster.topology.changes import Leave, Remove, Setting, Stay, Together

if TYPE_CHECKING:
    from collections.abc import Sequence

OperatorChange = Leave | Stay | Remove | Setting | Together
"""Changes that an operator may request. Nodes join, and change their addresses, by themselves."""


class Newcomer(
    msgspec.Struct, frozen=True, tag="join", forbid_unknown_fields=True, omit_defaults=True
):
    """A node that might join, so that its effect can be planned before it exists.

    Without ``machine`` it is on a new machine, unless the whole cluster is on one.
    """

    name: str
    zone: str = ""
    weight: float = NODE_WEIGHT_DEFAULT
    machine: str = ""


PlannedChange = OperatorChange | Newcomer


class TopologyNode(msgspec.Struct, frozen=True):
    """A member as the topology lists it; ``joined`` is the epoch in which it joined."""

    id: int
    name: str
    address: str
    http_address: str
    zone: str
    weight: float
    state: str
    joined: int


class TopologyStatus(msgspec.Struct, frozen=True):
    """The newest topology that the node knows; ``voters`` hold the system slot (rule 17)."""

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
    """A moving slot, as its primary sees it; ``stage`` is waiting, copying or joint.

    ``waits_for`` are the nodes that stop the move because they are down, or their disks are full.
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
    """The slots led by this node that are not yet where the topology wants them.

    ``moves`` lists some of them, those in progress first. ``copies`` is the number of copies still
    to make, and ``copies_bytes`` their estimated size. ``copied_bytes_total`` and ``done_total``
    count since the start of the node. ``placed`` means that these numbers are complete: the node
    has compared its slots with the newest topology, and knows the primary of each slot.
    ``sent_bytes_per_s`` is the rate of the last seconds, and ``seconds_left`` the time left at that
    rate; null if it is unknown or moves are paused.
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


class MovesReport(msgspec.Struct, frozen=True):
    """The moves of one node or of several together; ``seconds_left`` is null if it is unknown."""

    slots: int = 0
    copies: int = 0
    sent_bytes_per_s: float = 0.0
    seconds_left: float | None = None
    paused: bool = False


def total_moves(nodes: Sequence[MovesStatus | MovesReport]) -> MovesReport:
    """Add up the moves of several nodes. The time left is that of the node that ends last."""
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
    """The number of slots that have these members: one set, or two during a change, and learners.

    Members are given by id, because a node that replaces a lost disk takes over the name.
    ``behind`` are the members whose copies of these slots have not caught up with the primary.
    """

    sets: list[list[int]]
    learners: list[int]
    slots: int
    wanted: bool
    behind: list[int] = []


class LossStatus(msgspec.Struct, frozen=True):
    """One or two nodes or zones, and the slots that stop only if all of them fail together."""

    kind: str
    failed: list[str]
    slots: int


class QuorumsStatus(msgspec.Struct, frozen=True):
    """The nodes that the slots led by this node need, including the system slot.

    ``unled`` counts the slots without a primary that the node knows, and ``unled_configs`` gives
    the members of those that it holds itself. ``losses`` are the failures that would stop slots led
    by this node; the numbers of all nodes add up. ``full`` means that the node's disk has no space,
    so it takes part in no writes. ``catching_up`` counts, by node name, the slots led by this node
    in which a reachable member has been behind for some seconds.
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
    """One node's share before and after a planned change, in slots."""

    node: str
    held_before: int
    held_after: int
    led_before: int
    led_after: int
    receives: int
    sends: int


class PlanStatus(msgspec.Struct, frozen=True):
    """What a change would move; ``seconds`` is based on the speed of moves seen so far."""

    reason: str
    slots: int
    copies: int
    copies_bytes: int
    seconds: float
    nodes: list[ShareStatus]
