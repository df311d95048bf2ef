"""What nodes and `kvstore accept-loss` tell each other about surviving copies (`survivors`)."""

from typing import Annotated

import msgspec

from kvstore.cluster.ballot import ERAS_MAX, Ballot, NodeId, Position
from kvstore.cluster.limits import SLOT_COUNT_MAX
from kvstore.cluster.replication.slot_config import SlotConfig


class HeldCopy(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A description of one node's copy of a slot, used to plan recovery from a lost quorum."""

    slot: int
    position: Position
    promised: Ballot
    config: SlotConfig
    damaged: bool


class Rescue(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An order to force the recovery of a slot that has permanently lost its quorum.

    ``members`` become the slot's replicas, and the first of them carries out the order. ``copy``
    describes that node's copy, from which the slot is recovered. If ``copy`` is None, the slot
    restarts empty. See rule 19 of `protocol.md`.
    """

    slot: Annotated[int, msgspec.Meta(ge=0, le=SLOT_COUNT_MAX)]
    era: Annotated[int, msgspec.Meta(ge=1, le=ERAS_MAX)]
    members: Annotated[tuple[NodeId, ...], msgspec.Meta(min_length=1)]
    copy: HeldCopy | None
