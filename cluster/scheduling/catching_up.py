"""Bring a returning peer up to date in the slots that this node leads, a few at a time.

A node that returns may be behind in thousands of slots. If it received Establish for all of them at
once, the answers and the content that they request would block both nodes for a second. So the
slots go in their order, and only some of them are in progress at once; each acknowledgement starts
the next one (rules 9 and 11). A slot in which the peer is up to date may be handed back to it. A
slot that is written to does not wait for its turn: the peer answers the Accept with a Gap, and
receives the content because of that.

Nothing here affects safety. `scheduling.sweep` finds slots for which a message was lost.
"""

from collections.abc import Sequence

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.replication.candidate import send_establish
from kvstore.cluster.replication.context import Context
from kvstore.cluster.replication.slot import Primary, Slot
from kvstore.cluster.replication.writes import is_caught_up
from kvstore.cluster.scheduling.handovers import Handovers

UNDER_WAY_MAX = 64
"""Maximum number of slots that are catching up at once for one peer: a few milliseconds of work on
each side."""

CHECKED_SLOTS_MAX = 2_048
"""Maximum number of slots checked in one call: a millisecond if the peer is behind in none."""

ANSWER_TIMEOUT_MS = 1_000
"""If the peer does not answer about a slot within this time, the next slot is started instead."""


class CatchingUp:
    """Brings reconnected peers up to date, a limited number of slots at a time.

    Args:
        slots: This node's slots, indexed by slot number; None where it has no copy.
        ctx: The node's context.
        handovers: Used to return a slot's leadership to a peer that has caught up in that slot.
    """

    def __init__(self, slots: Sequence[Slot | None], ctx: Context, handovers: Handovers) -> None:
        self._slots = slots
        self._ctx = ctx
        self._handovers = handovers
        self._next: dict[NodeId, int] = {}
        """Peer -> the next slot to look at."""
        self.under_way: dict[NodeId, dict[int, int]] = {}
        """Peer -> slot -> when Establish was sent, in ms."""

    def begin(self, peer: NodeId) -> None:
        """Start sending a reconnected peer what it has missed in the slots that this node leads."""
        self._next[peer] = 0
        self.under_way[peer] = {}
        self._proceed(peer)

    def end(self, peer: NodeId) -> None:
        """Stop sending missed writes to a peer, because it is unreachable or has caught up."""
        self._next.pop(peer, None)
        self.under_way.pop(peer, None)

    def on_ack(self, peer: NodeId, slot: Slot, primary: Primary) -> None:
        """Handle an acknowledgement for ``slot`` from a peer that is catching up on missed writes.

        A peer catches up in a limited number of slots at a time. Once it is up to date in ``slot``,
        that slot stops counting against the limit, which makes room for another slot.
        """
        sent = self.under_way.get(peer)
        if sent is None or slot.number not in sent or not is_caught_up(primary, peer):
            return
        del sent[slot.number]
        self._hand_back(slot, primary)
        if len(sent) <= UNDER_WAY_MAX // 2:  # in batches: one frame for many slots
            self._proceed(peer)

    def _hand_back(self, slot: Slot, primary: Primary) -> None:
        """Plan a leadership transfer if another node should lead the slot.

        This is called when a peer has caught up in the slot, and so may be able to take it over.
        """
        if primary.serving:
            self._handovers.consider(slot)

    def tick(self) -> None:
        """Continue sending reconnected peers the writes that they missed; call this periodically.

        A peer is updated in a limited number of slots at a time. If a slot is not done within
        `ANSWER_TIMEOUT_MS`, this class stops waiting for it and starts the next slot.
        """
        now_ms = self._ctx.now_ms
        for peer, sent in list(self.under_way.items()):
            for number in [n for n, since in sent.items() if now_ms - since > ANSWER_TIMEOUT_MS]:
                del sent[number]  # no retry here: `scheduling.sweep` finds such slots
            self._proceed(peer)

    def _proceed(self, peer: NodeId) -> None:
        slots = self._slots
        sent = self.under_way[peer]
        at = self._next[peer]
        end = min(at + CHECKED_SLOTS_MAX, len(slots))
        while at < end and len(sent) < UNDER_WAY_MAX:
            slot = slots[at]
            at += 1
            if slot is None or not isinstance(slot.role, Primary) or peer not in slot.role.peers:
                continue
            if peer in slot.role.transfers:
                slot.role.transfers[peer].has_reconnected = True
            if send_establish(slot, slot.role, peer, self._ctx):
                sent[slot.number] = self._ctx.now_ms
            else:
                self._hand_back(slot, slot.role)
        self._next[peer] = at
        if at == len(slots) and not sent:
            self.end(peer)
