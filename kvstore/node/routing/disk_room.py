"""Estimates the largest value that still fits on the disks of the cluster.

Each node tells the others in its gossip how much free space it has above its reserve. The parts of
a large value are spread evenly over the slots, so each node needs room for the share of the slots
of which it has a copy. Nodes on the same disk share its space. The answer is an estimate: other
clients write too.
"""

from collections import Counter
from collections.abc import Sequence
from itertools import chain
from typing import Final

from kvstore.cluster.ballot import NodeId
from kvstore.storage.disk_space import DiskSpace

ROOM_BYTES_MAX: Final = 1 << 63
"""Cap on the reported free space, so that it fits into a message.

Some network file systems report this much.
"""


class DiskRoom:
    """Tracks the free disk space of all nodes, as reported by gossip.

    Args:
        space: None if the node has no data directory.
    """

    def __init__(self, me: NodeId, space: DiskSpace | None) -> None:
        self._me = me
        self._space = space
        self.disk = 0 if space is None else space.disk
        """Identifies this node's disk; nodes on the same disk have the same number."""
        self._disks = {me: self.disk}
        self._others: dict[NodeId, int] = {}
        self._owners: Sequence[tuple[NodeId, ...]] = ()
        self._counts: Counter[NodeId] = Counter()

    def own(self) -> int | None:
        """Return this node's free disk space above its reserve, in bytes; None if it is unknown."""
        return None if self._space is None else self._space.room_bytes

    def note(self, node: NodeId, room_bytes: int | None, disk: int = 0) -> None:
        """Record the free disk space that another node has gossiped; None if it is unknown.

        ``disk`` identifies that node's disk: nodes that share a disk have the same number.
        """
        self._disks[node] = disk
        if room_bytes is None:
            self._others.pop(node, None)
        else:
            self._others[node] = room_bytes

    def for_value(self, owners: Sequence[tuple[NodeId, ...]]) -> int | None:
        """Estimate the size, in bytes, of the largest value that fits on the cluster's disks.

        Return None if the free space is unknown for all nodes in ``owners``.

        Args:
            owners: For each slot, the nodes that have a copy of it. When these change, pass a new
                list instead of modifying the old one. This method counts each node's slots again
                only if it gets a different list object than in the previous call.
        """
        if owners is not self._owners:
            self._owners = owners
            self._counts = Counter(chain.from_iterable(owners))
        own = self.own()
        known = self._others if own is None else {**self._others, self._me: own}
        copies: Counter[int] = Counter()
        for node, count in self._counts.items():
            copies[self._disks.get(node) or node] += count
        room = min(
            (
                known[node] * len(owners) // copies[self._disks.get(node) or node]
                for node in self._counts
                if node in known
            ),
            default=None,
        )
        return None if room is None else max(0, min(room, ROOM_BYTES_MAX))
