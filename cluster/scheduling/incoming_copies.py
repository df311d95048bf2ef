"""Bound how many full copies a new member receives at once (rule 13).

Many primaries may move slots to the same node at the same time. The node reserves a place for each
copy that it agrees to receive. Primaries that find no place try again later.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvstore.cluster.limits import COPIES_IN_FLIGHT_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from kvstore.cluster.replication.context import Context
    from kvstore.cluster.replication.slot import Slot

COPY_TIMEOUT_MS = 10_000
"""An incoming copy is abandoned if its source is silent for this time. A working source sends
something every second."""

RESERVED_MS = 2_000
"""How long a reservation for an incoming copy lasts if its first page does not arrive."""


class IncomingCopies:
    """Limits the number of slots that this node receives at once as a new member.

    Args:
        slots: This node's slots, indexed by slot number; None where it has no copy.
        ctx: The node's context.
        moves_max: Returns this node's limit on concurrent outgoing slot moves. The limit on
            incoming copies is derived from it.
    """

    def __init__(
        self, slots: Sequence[Slot | None], ctx: Context, moves_max: Callable[[], int]
    ) -> None:
        self._slots = slots
        self._ctx = ctx
        self._moves_max = moves_max
        self._reserved: dict[int, int] = {}
        """Slots without state that this node agreed to receive -> when."""
        self.are_refused = False
        """Whether this node refuses new slots, because it is moving all its data away."""

    def reserve(self, slot: Slot) -> bool:
        """Reserve capacity to receive a full copy of the slot; return False if there is none.

        A slot of which this node already has a copy needs no reservation.
        """
        if slot.holds_state:
            return True
        if self.are_refused:
            return False
        if slot.number in self._reserved:
            return True
        most = min(COPIES_IN_FLIGHT_MAX, 4 * self._moves_max())
        if len(self._reserved) >= most:  # the next tick may be a second away
            self.tick()
        if self._ctx.me in self._ctx.disks.full or len(self._reserved) >= most:
            return False
        self._reserved[slot.number] = self._ctx.now_ms
        return True

    def tick(self) -> None:
        """Free the capacity reserved for incoming slot copies that have finished or timed out.

        The partial data of a copy that has timed out is deleted.
        """
        ctx = self._ctx
        for number, since_ms in list(self._reserved.items()):
            slot = self._slots[number]
            assert slot is not None
            copy = slot.copy
            until_ms = since_ms + RESERVED_MS if copy is None else copy.heard_ms + COPY_TIMEOUT_MS
            if slot.holds_state:
                del self._reserved[number]
            elif ctx.now_ms > until_ms:
                del self._reserved[number]
                slot.copy = None
                ctx.store.drop(ctx.store.prefix(number, slot.generation + 1))
