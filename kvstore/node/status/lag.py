"""Finds the members of a slot whose copies have not caught up with the primary.

A member that is behind cannot acknowledge new writes until it has received the old ones, so it is
no help for a quorum. But under load every member lacks the newest operations. Their number says
little, because an operation has a few bytes or a megabyte. So lag is measured in time: a member is
behind if it lacks a committed operation that is older than `LAG_MS_MAX`.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.replication.slot import Primary, Slot

LAG_MS_MAX: Final = 2_000
"""Longer than a slow sync or a round trip to another continent, and shorter than a restart."""

SAMPLE_MS: Final = 500
"""Time between two samples of the sequences. With 4,096 slots, one takes about 0.1 ms."""


class Lag:
    """Detects lagging replicas by sampling the log sequence numbers of this node's slots.

    Args:
        slots: All slots, indexed by number. An item is None if this node has no copy of that slot.
        now_ms: Monotonic time in milliseconds.
    """

    def __init__(self, slots: Sequence[Slot | None], now_ms: Callable[[], int]) -> None:
        self._slots = slots
        self._now_ms = now_ms
        self._samples: deque[tuple[int, list[int]]] = deque(maxlen=LAG_MS_MAX // SAMPLE_MS + 1)
        """A time and the sequence of each slot at that time, the oldest first."""

    def tick(self) -> None:
        """Record each slot's latest sequence number, at most once per `SAMPLE_MS`.

        Called by the node's timer. The samples are used to measure replication lag in time.
        """
        now_ms = self._now_ms()
        if not self._samples or now_ms - self._samples[-1][0] >= SAMPLE_MS:
            sequences = [0 if slot is None else slot.sequence for slot in self._slots]
            self._samples.append((now_ms, sequences))

    def behind(self) -> dict[int, tuple[NodeId, ...]]:
        """Map each slot that this node leads to the nodes whose replicas of it are lagging.

        Slots without a lagging replica are left out.
        """
        since_ms = self._now_ms() - LAG_MS_MAX
        earlier = next((sequences for at_ms, sequences in self._samples if at_ms >= since_ms), None)
        found = {}
        for slot in self._slots:
            if slot is None or type(primary := slot.role) is not Primary:
                continue
            needed = primary.committed
            if earlier is not None:
                needed = min(needed, max(earlier[slot.number], primary.base.sequence))
            durable = primary.durable
            if nodes := [node for node in slot.config.members if durable.get(node, 0) < needed]:
                found[slot.number] = tuple(nodes)
        return found

    def has_new_primary(self, slot: Slot) -> bool:
        """Return whether this node became the slot's primary less than `LAG_MS_MAX` ago.

        In that time, the other replicas may not have reported their progress yet.
        """
        role = slot.role
        return type(role) is Primary and self._now_ms() - role.since_ms < LAG_MS_MAX
