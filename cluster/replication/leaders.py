"""Which node leads each slot, as the nodes themselves announce it.

Every node sends every other node a summary of the slots that it leads: all of them when a link
opens, and changes as they happen. A summary has a committed position for each slot, which clients
need (rule 5). These are hints for routing: they may be late or wrong, and promises alone decide who
may write (rules 9 and 10).

A summary stays valid while its sender cannot be reached. Another node may still reach the sender,
and a sender that returns does not repeat its summary if its own link stayed open.

The slots that this node leads are not in here, because their roles say so (`Slot.role`).
"""

from collections.abc import Iterable
from collections.abc import Set as AbstractSet

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.records import BALLOT_BYTES


class Leaders:
    """Routing hints: which peer has announced that it leads each slot.

    Args:
        reachable: The nodes that this node can reach now.
    """

    def __init__(self, reachable: AbstractSet[NodeId]) -> None:
        self._reachable = reachable
        self.announced: dict[int, NodeId] = {}
        """Slot -> the node that announced last that it leads the slot, reachable or not."""
        self.positions: dict[int, bytes] = {}
        """Slot -> its newest announced position (`cluster.records.pack_version`)."""
        self.changed: set[int] = set()
        """Slots with a new leader or position, for `node.routing.route_table`, which clears it."""
        self._complete: set[NodeId] = set()
        """Reachable nodes that have announced all slots that they lead."""

    def of(self, number: int) -> NodeId | None:
        """Return the peer that leads slot ``number``; None if it is unknown or unreachable."""
        leader = self.announced.get(number)
        return leader if leader in self._reachable else None

    def led_by(self, node: NodeId) -> list[int]:
        """Return the slots that a node has announced it leads."""
        return [number for number, leader in self.announced.items() if leader == node]

    def is_free(self, number: int, others: AbstractSet[NodeId]) -> bool:
        """Return whether the peers' announcements show that slot ``number`` has no leader.

        The result is True if every node in ``others`` has announced the full list of slots that it
        leads, and this node knows of no reachable leader of the slot.
        """
        return self._complete >= others and self.of(number) is None

    def learn(
        self,
        node: NodeId,
        led: Iterable[tuple[int, bytes]],
        lost: Iterable[int],
        *,
        complete: bool,
    ) -> tuple[list[int], list[int]]:
        """Record a node's announcement of the slots that it leads.

        Announcements from different nodes may arrive in any order. If two nodes claim a slot, the
        claim with the higher ballot (election round) wins.

        Args:
            node: The sender.
            led: Slots that it leads, each with its encoded log position, which includes the ballot.
            lost: Slots that it has stopped leading.
            complete: Whether ``led`` lists all slots that the sender leads.

        Returns:
            Two lists: the slots for which the sender's claim was accepted, and the slots for which
            the sender was removed as leader.
        """
        positions = dict(led)
        if complete:
            self._complete.add(node)
            lost = self.led_by(node)
        lost = [
            n for n in dict.fromkeys(lost) if n not in positions and self.announced.get(n) == node
        ]
        for number in lost:
            del self.announced[number]
        newest = []
        for number, position in positions.items():
            if position[:BALLOT_BYTES] >= self.positions.get(number, b"")[:BALLOT_BYTES]:
                self.announced[number] = node
                self.positions[number] = position
                newest.append(number)
        self.changed.update(newest, lost)
        return newest, lost

    def unreachable(self, node: NodeId) -> None:
        """Stop treating a node's list of the slots it leads as complete, because it is unreachable.

        The list counts as complete again once the node has reported all its slots.
        """
        self._complete.discard(node)

    def forget(self, node: NodeId) -> None:
        """Remove a node that has left the cluster."""
        for number in self.led_by(node):
            del self.announced[number]
            self.changed.add(number)
