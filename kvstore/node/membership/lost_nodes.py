"""A surviving node's part in `kvstore accept-loss` (rule 19 of `protocol.md`).

The command asks each survivor for its copies, and then tells it which nodes are lost and which
slots it has to rescue (`replication.survivors`). The node checks that the state which the command
saw is still current, because the operator may have taken a long time to confirm.
"""

from collections.abc import Callable

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.replication.quorum import is_quorum
from kvstore.cluster.replication.survivors import held_copy
from kvstore.cluster.slot_table import SlotTable
from kvstore.common.log import get_logger
from kvstore.wire.protocol import AcceptLoss, LossQuery, LossReply, Survivor

log = get_logger(__name__)


def answer_loss(
    query: LossQuery,
    me: NodeId,
    epoch: int,
    give_up: Callable[[list[NodeId]], None],
    table: SlotTable,
    wake: Callable[[], None],
) -> LossReply:
    """Handle a request of `kvstore accept-loss`, which declares nodes permanently lost.

    Without ``query.accept``, only report this node's slot replicas. With it, record the lost nodes,
    and restart the listed slots from their surviving replicas. If the request is refused, the reply
    says why, and nothing is changed.
    """
    accept = query.accept
    if accept is None:
        copies = [copy for slot in table.slots if (copy := held_copy(slot)) is not None]
        served = [
            copy.slot
            for copy in copies
            if table.leader_of(copy.slot) == me and is_quorum(table.reachable, copy.config)
        ]
        survivor = Survivor(me, epoch, sorted(table.reachable), copies, served)
        return LossReply(query.id, survivor)
    if refusal := _refusal(accept, me, table):
        return LossReply(query.id, refusal=refusal)
    wake()
    give_up(accept.lost)
    for order in accept.rescues:
        table.rescue(order)
    if accept.rescues:
        log.warning(
            "an operator has accepted a loss: these slots continue without their lost copies",
            slots=[order.slot for order in accept.rescues],
            lost=[f"{node:012x}" for node in accept.lost],
        )
    return LossReply(query.id)


def _refusal(accept: AcceptLoss, me: NodeId, table: SlotTable) -> str:
    if not table.reachable.isdisjoint(accept.lost):
        return "a node that was presumed lost is running"
    if len({order.slot for order in accept.rescues}) < len(accept.rescues):
        return "a slot is named twice"
    for order in accept.rescues:
        if order.members[0] != me or not table.reachable.issuperset(order.members):
            return f"it cannot reach all new members of slot {order.slot}"
        if not table.can_rescue(order):
            return f"slot {order.slot} has changed in the meantime"
    return ""
