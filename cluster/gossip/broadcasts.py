"""The queue of membership updates that are piggybacked on gossip messages.

A node sends each update a number of times that grows with the logarithm of the cluster's size
(SWIM, section 4.1, infection-style dissemination). The least often sent updates go first. Only the
newest update about each member is kept, so the queue never has more entries than the cluster has
members.

When many nodes of a large cluster fail at once, there are more updates than the messages can carry,
and the important ones must come first. Every node needs to learn of a death or a refutation. An
accusation need not reach every node, because a refutation cancels it. A further accuser matters
even less, because the first node that declares the member dead informs all others. So the less
important updates enter the queue as if they had been sent several times already.
"""

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.gossip.members import MemberUpdate

ACCUSATION_SENDS = 3
"""How often a node sends an accusation. Three sends reach nearly all nodes, and more do not detect
deaths earlier."""

CONFIRMATION_SENDS = 2
"""How often a node sends a confirmation of an accusation. Two sends reach most nodes."""


class Broadcasts:
    """The queue of membership updates that wait to be gossiped, at most one for each member.

    Updates are grouped by how often they have been sent. Within a group, the newest is last.
    """

    def __init__(self) -> None:
        self._by_sends: list[dict[NodeId, MemberUpdate]] = [{}]
        self._sends: dict[NodeId, int] = {}

    def __len__(self) -> int:
        return len(self._sends)

    def put(self, update: MemberUpdate, *, sends: int = 0) -> None:
        """Queue an update about a member for gossip, replacing any queued update about that member.

        The update is treated as if it had been sent ``sends`` times already. A higher number gives
        it a lower priority.
        """
        self.drop(update.node)
        self._insert(update, sends)

    def put_detail(self, update: MemberUpdate, *, sends: int) -> None:
        """Queue a minor update for gossip, such as one more node suspecting a member.

        The update is treated as if it had been sent ``sends`` times already, which gives it a low
        priority. It replaces any queued update about the same member. If the replaced update had a
        higher priority, the new one inherits that priority.
        """
        queued = self._sends.get(update.node, sends)
        self.put(update, sends=min(queued, sends))

    def _insert(self, update: MemberUpdate, sends: int) -> None:
        while sends >= len(self._by_sends):
            self._by_sends.append({})
        self._by_sends[sends][update.node] = update
        self._sends[update.node] = sends

    def drop(self, node: NodeId) -> None:
        """Remove the update about ``node`` from the gossip queue, if there is one."""
        sends = self._sends.pop(node, None)
        if sends is not None:
            del self._by_sends[sends][node]

    def select(self, count: int, *, sends_max: int) -> list[MemberUpdate]:
        """Choose up to ``count`` updates for one message: least often sent first, then newest.

        Each chosen update counts as sent once more, and is removed after ``sends_max`` sends.
        O(count + sends_max), however many updates wait.
        """
        if not self._sends:
            return []
        chosen: list[tuple[int, MemberUpdate]] = []
        for sends, queue in enumerate(self._by_sends):
            while queue and len(chosen) < count:
                chosen.append((sends + 1, queue.popitem()[1]))
        for sends, update in reversed(chosen):
            if sends >= sends_max:
                del self._sends[update.node]
            else:
                self._insert(update, sends)
        return [update for _, update in chosen]
