"""Bound how many full copies a node receives at once (rules 11 and 13).

Many primaries may move slots to the same node at the same time. The node reserves a place for each
copy that it agrees to receive. Primaries that find no place try again later. A copy whose source is
silent gives up its place, but keeps its pages.

A member needs no place. Its copies pause while disk space is short (`replication.copy_order`), and
are resumed here.
"""

from collections.abc import Callable, Sequence

from kvstore.cluster.limits import COPIES_IN_FLIGHT_MAX
from kvstore.cluster.replication.context import Context
from kvstore.cluster.replication.difference import FORGET_MS, SILENCE_MS
from kvstore.cluster.replication.replica import fetch_next
from kvstore.cluster.replication.slot import Slot

RESERVED_MS = 2_000
"""How long a reservation for an incoming copy lasts if its first page does not arrive."""


class IncomingCopies:
    """Limits the number of slots that this node receives at once as a new member.

    Args:
        slots: This node's slots, indexed by slot number; None where it has no copy.
        ctx: The node's context.
        moves_max: Returns this node's limit on concurrent outgoing slot moves. The limit on
            incoming copies is derived from it.
        is_owner: Returns whether the topology assigns the slot of this number to this node.
    """

    def __init__(
        self,
        slots: Sequence[Slot | None],
        ctx: Context,
        moves_max: Callable[[], int],
        is_owner: Callable[[int], bool],
    ) -> None:
        self._slots = slots
        self._ctx = ctx
        self._moves_max = moves_max
        self._is_owner = is_owner
        self._reserved: dict[int, int] = {}
        """Slots without state that this node agreed to receive -> when."""
        self._overdue: dict[int, int] = {}
        """Slots that have lost their place -> when their source was last heard."""
        self.has_paused = False
        """Whether a copy was paused at the last tick."""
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
            self._free_places()
        if self._ctx.me in self._ctx.disks.full or len(self._reserved) >= most:
            return False
        self._give_place(slot)
        return True

    def admit_page(self, slot: Slot) -> bool:
        """Like `reserve`, but a requested page is accepted however long it was on its way."""
        if slot.number in self._overdue and self._ctx.me not in self._ctx.disks.full:
            self._give_place(slot)
        return self.reserve(slot)

    def _give_place(self, slot: Slot) -> None:
        self._overdue.pop(slot.number, None)
        self._reserved[slot.number] = self._ctx.now_ms

    def tick(self) -> None:
        """Free the places of finished and silent copies, and resume paused copies."""
        self._free_places()
        if self._overdue:
            self._forget_abandoned()
        self.has_paused = False
        if self._ctx.copy_order.slots:
            self._resume_paused()

    def _free_places(self) -> None:
        for number, since_ms in list(self._reserved.items()):
            slot = self._slots[number]
            assert slot is not None
            copy = slot.copy
            until_ms = since_ms + RESERVED_MS if copy is None else copy.heard_ms + SILENCE_MS
            if slot.holds_state:
                del self._reserved[number]
            elif self._ctx.now_ms > until_ms:
                del self._reserved[number]
                self._overdue[number] = since_ms if copy is None else copy.heard_ms

    def _forget_abandoned(self) -> None:
        """Delete the silent copies that are too old, unwanted, or take space on a full disk."""
        ctx = self._ctx
        for number, heard_ms in list(self._overdue.items()):
            slot = self._slots[number]
            assert slot is not None
            is_wanted = self._is_owner(number) and ctx.me not in ctx.disks.full
            if slot.holds_state:
                del self._overdue[number]
            elif not is_wanted or ctx.now_ms - heard_ms > FORGET_MS:
                del self._overdue[number]
                slot.copy = None
                ctx.store.drop(ctx.store.prefix(number, slot.generation + 1))

    def _resume_paused(self) -> None:
        ctx = self._ctx
        order = ctx.copy_order
        older = 0
        for slot in list(order.slots.values()):
            copy = slot.copy
            if copy is None:
                del order.slots[slot.number]
            elif not copy.is_paused and ctx.now_ms - copy.heard_ms > SILENCE_MS:
                order.put_last(slot)
            else:
                if copy.is_paused and not order.must_pause(slot, copy, older, ctx.now_ms):
                    if copy.source in ctx.reachable:  # it had no reason to send meanwhile
                        copy.heard_ms = ctx.now_ms
                    fetch_next(slot, copy, ctx)
                self.has_paused |= copy.is_paused
                older += 1
