"""Finds the slots that have been without a primary for longer than a failover takes.

A quorum of running members is not enough to serve a slot. If one of them is behind, it must catch
up first, and a full copy of a large slot takes minutes. Reports count such a slot as stopped.

A primary that reaches no quorum counts as missing, because it can answer no request.
"""

from collections.abc import Callable
from typing import Final

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.replication.quorum import is_quorum
from kvstore.cluster.slot_table import SlotTable

STALLED_MS: Final = 5_000
"""Longer than a failover in which the first two members in line do not respond."""

SAMPLE_MS: Final = 1_000
"""Time between two looks at all slots. With 4,096 slots, one takes about 1 ms."""


class Unserved:
    """Measures for how long this node has known no primary of the slots that it holds.

    Args:
        table: The replication core: the state machine of this node's slots.
        me: This node.
        now_ms: Monotonic time in milliseconds.
    """

    def __init__(self, table: SlotTable, me: NodeId, now_ms: Callable[[], int]) -> None:
        self._table = table
        self._me = me
        self._now_ms = now_ms
        self._sampled_ms = now_ms()
        self._since_ms: dict[int, int] = {}

    def tick(self) -> None:
        """Note the slots without a primary, at most once per `SAMPLE_MS`."""
        now_ms = self._now_ms()
        if now_ms - self._sampled_ms < SAMPLE_MS:
            return
        self._sampled_ms = now_ms
        slots = self._table.slots
        leaders = self._table.leaders_of(range(len(slots)))
        can_serve: dict[object, bool] = {}
        since_ms = {}
        for slot, leader in zip(slots, leaders, strict=True):
            if slot is None:
                continue
            group = (leader, slot.config.sets)  # thousands of slots share a few groups
            if group not in can_serve:
                can_serve[group] = leader is not None and (
                    is_quorum(self._table.reachable, slot.config)
                    if leader == self._me
                    else not self._table.connectivity.lacks_quorum(leader, slot.config, self._me)
                )
            if not can_serve[group] and slot.holds_state:
                since_ms[slot.number] = self._since_ms.get(slot.number, now_ms)
        self._since_ms = since_ms

    def stalled(self) -> list[int]:
        """Return the slots that have had no primary for `STALLED_MS`, as of the last sample."""
        before_ms = self._now_ms() - STALLED_MS
        return [number for number, since_ms in self._since_ms.items() if since_ms <= before_ms]
