"""Recover a slot from its surviving copies after it has lost its quorum for good (rule 19).

This is the one step that can lose acknowledged writes, so only an operator starts it. It has two
halves. `plan_rescues` looks at the copies of *all* surviving nodes, and chooses one copy for each
slot that can never be served again. One node alone cannot do that: its config may be outdated, so
two nodes could each take themselves for the last member. `rescue` then begins a new *era* of the
slot on the chosen copy, and rule 9 does the rest.

An era begins with one operation without keys, whose ballot and sequence leap far beyond all that
the lost nodes can have used. So no version is given twice, and clients and watchers that knew a
lost position find it older than the key log (rule 5, `replication.watches`). A copy of an earlier
era never takes a ballot of a later one (`Slot.may_lead`), so it cannot replace the new content.
"""

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from kvstore.cluster.ballot import ERA_ROUNDS, Ballot, NodeId
from kvstore.cluster.replication.held_copies import HeldCopy, Rescue
from kvstore.cluster.replication.key_log import LogEntry, encode_entry
from kvstore.cluster.replication.quorum import is_quorum
from kvstore.cluster.replication.replica import step_down
from kvstore.cluster.replication.slot_config import SlotConfig, shared

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from kvstore.cluster.replication.context import Context
    from kvstore.cluster.replication.slot import Slot

ERA_SEQUENCES: Final = 1 << 36
"""Sequences per era. The sequence jumps by this much, which is more operations than a copy can have
missed."""


def held_copy(slot: Slot | None) -> HeldCopy | None:
    """Describe this node's copy of a slot, if it has one."""
    if slot is None or not slot.holds_state:
        return None
    return HeldCopy(slot.number, slot.position, slot.promised, slot.config, slot.damaged)


def plan_rescues(
    survivors: Mapping[NodeId, Sequence[HeldCopy]], slot_count: int
) -> tuple[list[Rescue], list[int]]:
    """Choose the copy from which to recover each slot that can no longer elect a primary.

    See rule 19 of `protocol.md`.

    Args:
        survivors: For each surviving node, the slot copies that it holds.
        slot_count: The number of slots, including the extra slot that stores the topology.

    Returns:
        A recovery instruction (`Rescue`) for each slot to recover, and the numbers of the slots
        that cannot be recovered because all their surviving copies are damaged.
    """
    holders: defaultdict[int, dict[NodeId, HeldCopy]] = defaultdict(dict)
    round_max = 0
    for node, copies in sorted(survivors.items()):
        for copy in copies:
            holders[copy.slot][node] = copy
            round_max = max(round_max, copy.promised.round)
    era = round_max // ERA_ROUNDS + 1
    rescues = []
    damaged = []
    for number in range(slot_count):
        held = holders[number]
        if _can_elect(held):
            continue
        newest_first = sorted(held, key=lambda node: held[node].position, reverse=True)
        whole = tuple(node for node in newest_first if not held[node].damaged)
        if whole:
            rescues.append(Rescue(number, era, whole, held[whole[0]]))
        elif held:
            damaged.append(number)
        else:
            rescues.append(Rescue(number, era, (min(survivors),), None))
    return rescues, damaged


def _can_elect(held: Mapping[NodeId, HeldCopy]) -> bool:
    """Return whether these copies of a slot can still elect a primary in the normal way.

    An election needs a candidate whose copy is undamaged. It also needs a quorum of the members in
    the candidate's replica configuration, none of which may have a newer copy than the candidate.

    See rule 9 of `protocol.md`.
    """
    return any(
        is_quorum({node for node in held if held[node].position <= best.position}, best.config)
        for best in held.values()
        if not best.damaged  # R18
    )


def rescue(slot: Slot, order: Rescue, ctx: Context) -> None:
    """Force a slot that lost its quorum to restart from this node's records.

    The nodes in ``order.members`` become the slot's replicas. The slot's ballot (election term) and
    sequence number jump far above any that the lost nodes can have used, which starts a new *era*.
    All these changes are written to the store in one atomic batch. See rule 19 of `protocol.md`.
    """
    ballot = Ballot(order.era * ERA_ROUNDS, ctx.me)
    assert ballot > slot.promised
    step_down(slot, ctx)
    ctx.store.drop_log(slot.prefix, slot.log_begin, slot.sequence + 1)
    slot.sequence = max(order.era * ERA_SEQUENCES, slot.sequence + 1)
    entry = encode_entry(LogEntry(ballot.round, ballot.node, client=0, number=0, keys=[]))
    ctx.store.apply(slot.prefix, slot.sequence, entry, ())
    slot.holds_state = True
    slot.copy = None
    slot.promised = ballot
    slot.established = ballot
    slot.config = shared(SlotConfig((order.members,)))
    slot.runs = ((ballot, slot.sequence),)
    slot.long_begin = 0  # R20: the log has no older entries
    slot.save(ctx)
