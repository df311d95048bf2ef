"""The order in which a node probes the other members.

SWIM (section 4.3) probes all members in a random order, each once in a round, and shuffles them
again for the next round. Here each call of `next` does one step of that shuffle (Fisher and Yates,
1938), so that no single call pays for a whole shuffle of a large cluster. ``_nodes[:_at]`` were
probed in this round.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Protocol

from kvstore.cluster.ballot import NodeId


class Chance(Protocol):
    """A source of random numbers: the part of `random.Random` that is used here."""

    def randrange(self, stop: int, /) -> int:
        """Return a random integer that is at least 0 and less than ``stop``."""


class ProbeOrder:
    """The random order in which other members are probed.

    Choosing a member costs O(1), and changing the members O(n).
    """

    def __init__(self, rng: Chance) -> None:
        self._rng = rng
        self._nodes: list[NodeId] = []
        self._at = 0
        self._rotation = 0

    def __len__(self) -> int:
        return len(self._nodes)

    def __iter__(self) -> Iterator[NodeId]:
        return iter(self._nodes)

    def add(self, nodes: Iterable[NodeId]) -> None:
        """Add members to the probe order; they will be probed before the current round ends."""
        self._nodes += nodes

    def remove(self, node: NodeId) -> None:
        """Remove a member, without changing which other members are still due in this round."""
        index = self._nodes.index(node)
        if index < self._at:
            self._at -= 1
            self._nodes[index] = self._nodes[self._at]
            index = self._at
        self._nodes[index] = self._nodes[-1]
        self._nodes.pop()

    def next(self) -> NodeId:
        nodes = self._nodes
        if self._at >= len(nodes):
            self._at = 0
        at = self._at
        chosen = at + self._rng.randrange(len(nodes) - at)
        nodes[at], nodes[chosen] = nodes[chosen], nodes[at]
        self._at = at + 1
        return nodes[at]

    def sample(self, count: int, fits: Callable[[NodeId], bool]) -> list[NodeId]:
        """Choose up to ``count`` different random members for which ``fits`` returns True.

        Only ``4 * count`` random draws are made, however large the cluster is. So the result can be
        shorter than ``count`` even if enough members qualify.
        """
        chosen: list[NodeId] = []
        for _ in range(4 * count):
            if not self._nodes or len(chosen) == count:
                break
            node = self._nodes[self._rng.randrange(len(self._nodes))]
            if node not in chosen and fits(node):
                chosen.append(node)
        return chosen

    def next_in_rotation(self) -> NodeId | None:
        """Return the next member in round-robin order.

        Each round ends with None, which stands for this node itself.
        """
        self._rotation = (self._rotation + 1) % (len(self._nodes) + 1)
        return self._nodes[self._rotation] if self._rotation < len(self._nodes) else None

    def check(self) -> None:
        """Assert the invariants."""
        assert 0 <= self._at <= len(self._nodes)
        assert len(set(self._nodes)) == len(self._nodes)
