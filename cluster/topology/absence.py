"""Give the slots of a node that stays dead to other nodes, until it returns.

Gossip detects a death within seconds, but a restart or a loose cable is over within minutes. So new
copies are made only after `Topology.away_after_s`. Then the node's state in the topology becomes
*away*: it remains a member but owns nothing, and its slots move as after any other change of
owners. When the node returns it announces itself, and owns its share again.

Each node measures the time for itself, and the node that leads the system slot decides, by
compare-and-set; two nodes that decide the same create one epoch. The time starts when *this* node
has seen the member both dead and active. So a node that has just returned is not sent away again by
a node that has not heard of the return yet.

A node stays active in four cases, where sending it away would do harm: in a small cluster, whose
other nodes hold all slots already; when fewer nodes than copies would be left; while half of the
cluster is out of reach, because that is rather a network partition than lost machines; and when a
machine with several nodes is down and fewer machines than copies are left. These have a copy of
each slot already, and a second copy on the same machine could fill its disk.
"""

from collections import Counter
from collections.abc import Collection
from typing import Final

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.topology.document import ACTIVE, LEAVING, Node, Topology, TopologyError
from kvstore.cluster.topology.owners import is_spread_by_machine

NODES_MIN: Final = 4
"""Minimum cluster size for replacing a dead node. In a cluster of three, each node holds every
slot, so no other node could take them."""


def check_replaceable(topology: Topology, node: Node) -> None:
    """Check that enough other nodes remain to take over the slots of ``node``, which is down.

    ``node`` must still be marked as active in the topology.

    Raises:
        TopologyError: there are too few other nodes.
    """
    members = sum(other.state != LEAVING for other in topology.nodes)
    left = sum(other.state == ACTIVE for other in topology.nodes) - 1
    if members < NODES_MIN or left < topology.replicas:
        raise TopologyError(
            f"node {node.name!r} keeps its slots although it is down: {left} other nodes are "
            f"active, too few to replace it in a cluster of {members} with {topology.replicas} "
            "copies of each key"
        )


def machines_that_keep_slots(topology: Topology, dead: Collection[NodeId]) -> set[str]:
    """Return the machines that are down, but whose slots must not be given to other nodes.

    ``dead`` has the ids of the nodes that are down.
    """
    running = {node.machine for node in topology.nodes if node.is_active and node.id not in dead}
    if len(running) >= topology.replicas or not is_spread_by_machine(topology):
        return set()
    # Each running machine already has a replica of every slot. Taking over a lost machine's slots
    # would add second replicas, which could fill its disk. That risk is accepted if the lost
    # machine has one node, but not if it has several.
    sizes = Counter(node.machine for node in topology.nodes if node.state != LEAVING)
    return {machine for machine, size in sizes.items() if size > 1} - running


class Absences:
    """How long each active member has been dead, as seen by one node."""

    def __init__(self) -> None:
        self._since_ms: dict[NodeId, int] = {}

    def look(self, topology: Topology, dead: Collection[NodeId], now_ms: int) -> Node | None:
        """Track how long members have been dead; return one whose slots are due for reassignment.

        If several nodes are due, return the one that has been dead longest. Return None if none is
        due, or if reassigning would do harm, for example because too few nodes are running.

        Args:
            topology: The newest topology that this node knows.
            dead: Members that are down according to gossip.
            now_ms: Monotonic time.
        """
        active = [node for node in topology.nodes if node.state == ACTIVE]
        missing = [node for node in active if node.id in dead]
        self._since_ms = {node.id: self._since_ms.get(node.id, now_ms) for node in missing}
        if not missing or not topology.away_after_s:
            return None
        present = len(active) - len(missing)
        members = sum(node.state != LEAVING for node in topology.nodes)
        if present < topology.replicas or 2 * present <= members:
            return None
        limit_ms = now_ms - 1_000 * topology.away_after_s
        overdue = [node for node in missing if self._since_ms[node.id] <= limit_ms]
        kept = machines_that_keep_slots(topology, dead) if overdue else ()
        overdue = [node for node in overdue if node.machine not in kept]
        if not overdue:
            return None
        first = min(overdue, key=lambda node: (self._since_ms[node.id], node.id))
        try:
            check_replaceable(topology, first)
        except TopologyError:
            return None
        return first
