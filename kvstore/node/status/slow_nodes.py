"""Lists the nodes that lead last because they are or were slow (rule 38 of `protocol.md`)."""

from kvstore.cluster.slot_table import SlotTable
from kvstore.node.neighbours import Neighbours
from kvstore.node.roster import Roster
from kvstore.node.status.status_records import SlowNode


def slow_nodes(
    table: SlotTable, roster: Roster, neighbours: Neighbours, now_ms: int
) -> list[SlowNode]:
    """Return the running nodes that this node has demoted."""
    return [
        SlowNode(roster.name_of(node), demotion.cause, demotion.ends_ms - now_ms)
        for node, demotion in table.slow_nodes.demotions(now_ms).items()
        if not neighbours.is_down(node)
    ]
