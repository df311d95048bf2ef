"""What a caller is told about an operation that has timed out (rule 4 of `protocol.md`)."""

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.operations import BACKLOG, BACKLOG_TIMEOUT, Code, Failed, Get, Scan
from kvstore.cluster.slot_table import SlotTable
from kvstore.node.routing.pending_request import PARTLY_READ, Ticket

_NOT_WRITTEN = "; nothing was written"


def timeout_failure(table: SlotTable, me: NodeId, ticket: Ticket, *, never_started: bool) -> Failed:
    """Return the result of an operation whose time has run out on node ``me``."""
    pending, index = ticket
    op = pending.request.ops[index]
    number = pending.slots[index]
    cause = pending.causes.get(index) if pending.causes else None
    is_read = isinstance(op, Get | Scan)
    if not is_read and not never_started:
        why = f"slot {number} did not answer in time; the write may or may not take effect"
        if cause is not None:
            why += f". A retry was delayed: {cause.detail.removesuffix(_NOT_WRITTEN)}"
        return Failed(Code.UNKNOWN, why)
    if cause is not None:
        why = cause.detail.removesuffix(_NOT_WRITTEN) + ("" if is_read else _NOT_WRITTEN)
        reason = BACKLOG_TIMEOUT if cause.reason == BACKLOG else cause.reason
        return Failed(Code.UNAVAILABLE, why, cause.retry_after_ms, reason)
    missing, members = table.missing_members(number)
    if 2 * missing >= members > 0:
        why = f"{missing} of the {members} nodes that hold this key are down or cannot be reached"
        if members == 1:
            why = "the only node that holds this key is down or cannot be reached"
    elif table.leader_of(number) is None:
        why = f"slot {number} has no reachable primary with a quorum"
    elif type(op) is Get and op.turn_ms:
        why = "the time ran out while it waited for its turn at this contended key"
    elif is_read and pending.is_disk_bound and table.leader_of(number) == me:
        return PARTLY_READ
    else:
        why = f"slot {number} timed out; its primary may be busy or have a slow disk"
    return Failed(Code.UNAVAILABLE, why if is_read else why + _NOT_WRITTEN, retry_after_ms=100)
