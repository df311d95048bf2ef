"""Compare two placements: what would a change of the topology move?

The present primary of a slot sends a copy to each new owner, so the present primaries determine
bytes and time. A change of the primary among the same owners costs two round trips and no copy.
"""

from collections import Counter
from collections.abc import Sequence

import msgspec

from kvstore.cluster.ballot import NodeId

BEGIN_S = 2.0
"""Estimated time until every node has learned of a change and has checked its slots."""


class Share(msgspec.Struct, frozen=True):
    """The effect of a topology change on one node.

    Attributes:
        node: The node's id.
        held_before: How many slots have a copy on the node before the change.
        held_after: The same number after the change.
        led_before: How many slots have the node as their primary before the change.
        led_after: The same number after the change.
        receives: How many slot copies the node receives.
        sends: How many slot copies the node sends. A slot's old primary sends all its new copies.
        changes: How many of the ``led_before`` slots get a different set of owners.
    """

    node: NodeId
    held_before: int
    held_after: int
    led_before: int
    led_after: int
    receives: int
    sends: int
    changes: int


class Plan(msgspec.Struct, frozen=True):
    """A summary of how much data must move between nodes because of a topology change.

    ``slots`` counts the slots whose owners change, and ``copies`` the copies sent to new owners.
    """

    slots: int
    copies: int
    shares: list[Share]

    def seconds(self, slot_bytes: float, copy_bytes_per_s: int, unit_ms: float) -> float:
        """Estimate how many seconds the planned slot moves take, which the slowest node determines.

        Each node needs the longer of two times: the time to send its data at the copy rate limit,
        and the time to run its steps. A step is sending one copy of a slot, or changing one slot's
        set of replicas.

        Args:
            slot_bytes: Size of a slot.
            copy_bytes_per_s: Copy rate limit of each sending node; 0 for no limit.
            unit_ms: Duration of one step (`scheduling.waves.Waves.unit_ms`).
        """
        bytes_s = 0.0
        steps_s = 0.0
        for share in self.shares:
            steps_s = max(steps_s, (share.changes + share.sends) * unit_ms / 1_000)
            if copy_bytes_per_s:
                bytes_s = max(bytes_s, share.sends * slot_bytes / copy_bytes_per_s)
        return BEGIN_S + max(bytes_s, steps_s) if self.slots else 0.0


def plan(before: Sequence[tuple[NodeId, ...]], after: Sequence[tuple[NodeId, ...]]) -> Plan:
    """Return what must move between nodes to get from placement ``before`` to ``after``.

    A placement lists the owners of each slot, with the primary first. Takes O(slots) time.

    In the example, node 3 replaces node 2 as an owner of the first slot. So one slot changes, one
    copy is sent, and node 3 receives it:

    >>> found = plan([(1, 2), (2, 1)], [(1, 3), (2, 1)])
    >>> found.slots, found.copies, [share.node for share in found.shares if share.receives]
    (1, 1, [3])
    """
    assert len(before) == len(after)
    held_before = Counter[NodeId]()
    held_after = Counter[NodeId]()
    led_before = Counter[NodeId]()
    led_after = Counter[NodeId]()
    receives = Counter[NodeId]()
    sends = Counter[NodeId]()
    changes = Counter[NodeId]()
    slots = 0
    for old, new in zip(before, after, strict=True):
        held_before.update(old)
        held_after.update(new)
        led_before[old[0]] += 1
        led_after[new[0]] += 1
        if old != new:
            slots += 1
        new_owners = [node for node in new if node not in old]
        receives.update(new_owners)
        sends[old[0]] += len(new_owners)
        if set(old) != set(new):
            changes[old[0]] += 1
    shares = [
        Share(
            node,
            held_before[node],
            held_after[node],
            led_before[node],
            led_after[node],
            receives[node],
            sends[node],
            changes[node],
        )
        for node in sorted(held_before | held_after)
    ]
    return Plan(slots, receives.total(), shares)
