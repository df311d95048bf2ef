"""Hand slots over to the members that should lead them (rule 10).

If a slot is led by another member than the first one that can (`scheduling.succession`), it is
handed over as soon as that member is up to date, some slots at a time. New requests to the slot
wait until the successor leads it.
"""

from collections.abc import Callable, Sequence
from itertools import islice

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.replication.context import Context
from kvstore.cluster.replication.messages import HandOver, Retiring
from kvstore.cluster.replication.replica import step_down
from kvstore.cluster.replication.slot import Call, Primary, Slot
from kvstore.cluster.replication.writes import is_caught_up
from kvstore.cluster.scheduling.succession import preferred_leader

HANDOVER_SLOTS_MAX = 32
"""Maximum number of slots that are handed over at once. Requests to them wait for three round trips
with an fsync each, during which a handover gives both nodes little work. The next slots follow when
half are done."""

HANDOVER_CHECKS_MAX = 256
"""Maximum number of planned handovers that one tick checks."""

HANDOVER_TIMEOUT_MS = 1_000
"""A handover is cancelled if the successor has not taken over within this time, plus the time for
`HANDOVER_STEPS` commits (R37)."""

HANDOVER_STEPS = 2
"""The writes in flight become durable, and then the successor's promise."""


class Handovers:
    """Transfers the leadership of this node's slots to the members that should lead them.

    Args:
        slots: This node's slots, indexed by slot number; None where it has no copy.
        ctx: The node's context.
        replay: Carries out the requests that waited for a handover that was cancelled.
    """

    def __init__(
        self,
        slots: Sequence[Slot | None],
        ctx: Context,
        replay: Callable[[list[Call]], None],
    ) -> None:
        self._slots = slots
        self._ctx = ctx
        self._replay = replay
        self._planned: dict[int, None] = {}
        """Slots that this node leads and another one should lead."""
        self.active: dict[int, int] = {}
        """Slots that are being handed over -> since when, in ms."""

    @property
    def is_busy(self) -> bool:
        """Whether a transfer of any slot's leadership is planned or in progress."""
        return bool(self._planned or self.active)

    def tick(self) -> None:
        """Cancel the leadership transfers that take too long, and start the next planned ones."""
        if self.active:
            self._cancel_late()
        if self._planned:
            self._start()

    def consider(self, slot: Slot) -> None:
        """Plan to transfer the leadership of a slot from this node to its preferred leader.

        Nothing is planned if this node is the preferred leader. Nor is anything planned during a
        change of the slot's members, unless this node is about to shut down (rule 14 of
        `protocol.md`).
        """
        ctx = self._ctx
        if len(slot.config.sets) > 1 and ctx.me not in ctx.retiring:
            return
        if preferred_leader(slot, ctx) not in (ctx.me, None):
            self._planned[slot.number] = None

    def retire(self) -> None:
        """Hand over all slots because this node is about to stop, and tell its peers."""
        ctx = self._ctx
        ctx.retiring.add(ctx.me)
        for peer in ctx.reachable:
            if peer != ctx.me:
                ctx.out.send[peer].append(Retiring(ctx.me))
        for slot in self._slots:
            if slot is not None and isinstance(slot.role, Primary):
                self.consider(slot)

    def _start(self) -> None:
        """Start the planned leadership transfers whose target node has caught up.

        At most `HANDOVER_SLOTS_MAX` transfers run at a time.
        """
        ctx = self._ctx
        for number in list(islice(self._planned, HANDOVER_CHECKS_MAX)):
            if len(self.active) >= HANDOVER_SLOTS_MAX:
                return
            del self._planned[number]
            slot = self._slots[number]
            assert slot is not None
            primary = slot.role
            successor = preferred_leader(slot, ctx)
            if not isinstance(primary, Primary) or successor is None or successor == ctx.me:
                continue
            if primary.serving and is_caught_up(primary, successor):
                self.begin(slot, primary, successor)
            else:
                self._planned[number] = None  # try it again after the others

    def begin(
        self, slot: Slot, primary: Primary, successor: NodeId, *, is_condemned: bool = False
    ) -> None:
        """Start transferring the leadership of a slot from this node to ``successor``.

        New requests for the slot are queued during the transfer. See rule 10 of `protocol.md`.
        """
        primary.handing_to = successor
        primary.is_condemned = is_condemned
        self.active[slot.number] = self._ctx.now_ms
        self.advance(slot, primary)

    def advance(self, slot: Slot, primary: Primary) -> None:
        """Continue a slot's leadership transfer: tell the target node to take over if it is ready.

        The target is ready when all writes to the slot are committed and are on the target's disk.
        """
        successor = primary.handing_to
        if (
            successor is not None
            and primary.committed == slot.sequence
            and primary.durable.get(successor, -1) == slot.sequence
        ):
            if primary.is_condemned:  # R18: until now, the successor may have needed this copy
                slot.mark_damaged(self._ctx)
            self._ctx.out.send[successor].append(HandOver(slot.number, primary.ballot))

    def end(self, number: int) -> None:
        """Record that this node no longer leads slot ``number``, which ends any transfer of it.

        If a leadership transfer has ended, and at most half of `HANDOVER_SLOTS_MAX` transfers are
        still running, the next planned ones start.
        """
        ended = self.active.pop(number, None) is not None
        if ended and len(self.active) <= HANDOVER_SLOTS_MAX // 2:
            self._start()

    def cancel_to(self, node: NodeId) -> None:
        """Cancel the leadership transfers to a peer that is about to stop or cannot be reached."""
        for number in list(self.active):
            slot = self._slots[number]
            if slot and isinstance(slot.role, Primary) and slot.role.handing_to == node:
                self._cancel(slot, slot.role)
                self.consider(slot)

    def _cancel_late(self) -> None:
        now_ms = self._ctx.now_ms
        for number, since_ms in list(self.active.items()):
            slot = self._slots[number]
            assert slot is not None
            if not isinstance(slot.role, Primary) or slot.role.handing_to is None:
                del self.active[number]
            elif now_ms - since_ms > self._timeout_ms(slot):
                slot.role.durable.pop(slot.role.handing_to, None)  # its disk may be an old copy
                self._cancel(slot, slot.role)

    def _timeout_ms(self, slot: Slot) -> int:
        commit_ms = self._ctx.speeds.commit_ms(slot.config.members)
        return HANDOVER_TIMEOUT_MS + HANDOVER_STEPS * commit_ms

    def _cancel(self, slot: Slot, primary: Primary) -> None:
        del self.active[slot.number]
        if slot.damaged:  # R18: a damaged copy must not serve
            step_down(slot, self._ctx)
            return
        primary.handing_to = None
        held = primary.held_calls
        primary.held_calls = []
        self._replay(held)
