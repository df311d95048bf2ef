"""Check every slot periodically, and redo work whose messages were lost (rules 9 and 10).

Takeovers, handovers and catching up react to events, and do not notice when a message is lost. So
the sweep looks at every slot once a second, a tenth of them at a time, because all at once would
stop the loop for about 15 ms. Slots without a known leader become orphans, failed handovers start
again, and a primary repeats Establish until no peer is behind. If a whole round finds nothing to
do, the next one is slower. The sweep also finds the primaries that are slow or lack a quorum.

Under load, peers are always a little behind, by the operations in flight. So a peer that is behind
is checked again a second later, and only one that has made no progress has missed something. A peer
with a full disk is left alone, unless a commit waits for it (`replication.space`).
"""

from collections.abc import Sequence
from contextlib import suppress
from itertools import islice, takewhile

from kvstore.cluster.ballot import NO_POSITION, NodeId, Position
from kvstore.cluster.replication.candidate import leader_with_quorum, send_establish
from kvstore.cluster.replication.context import Context
from kvstore.cluster.replication.messages import Gap
from kvstore.cluster.replication.quorum import is_quorum
from kvstore.cluster.replication.resending import SEND_AGAIN_MS
from kvstore.cluster.replication.slot import Primary, Slot
from kvstore.cluster.replication.slow_nodes import Standing
from kvstore.cluster.replication.store import Damage
from kvstore.cluster.replication.transfer import on_gap
from kvstore.cluster.scheduling.catching_up import CatchingUp
from kvstore.cluster.scheduling.handovers import Handovers
from kvstore.cluster.scheduling.succession import should_replace_slow_primary
from kvstore.cluster.scheduling.takeovers import Takeovers

LAGGARD_INTERVAL_MS = 1_000
"""A peer that is behind and makes no progress for this time gets Establish again (R9)."""

FULL_PEER_WAIT_MS_MAX = 8_000
"""Longest interval at which missed writes are sent again to a peer with a full disk."""

SWEEP_PARTS = 10

SWEEP_PART_MS = LAGGARD_INTERVAL_MS // SWEEP_PARTS
"""Interval between two parts of a sweep; each part covers a tenth of the slots."""

ITERATION_SLOTS_MAX = 2_048
"""Maximum number of slots that a late tick checks; more would make the next tick late too."""

QUIET_FACTOR = 5
"""Multiplier for the duration of a sweep if the last sweep found nothing to do. Without it, such
sweeps took 1.5 % of a core."""


class Sweep:
    """Periodically checks all slots for missing leaders, stalled handovers and lagging peers.

    Args:
        slots: This node's slots, indexed by slot number; None where it has no copy.
        ctx: The node's context.
        takeovers: Used to start elections for the slots that have no leader.
        handovers: Used to transfer the slots that another node should lead.
        catching_up: Tracks the peers that are already being brought up to date.
    """

    def __init__(
        self,
        slots: Sequence[Slot | None],
        ctx: Context,
        takeovers: Takeovers,
        handovers: Handovers,
        catching_up: CatchingUp,
    ) -> None:
        self._slots = slots
        self._ctx = ctx
        self._takeovers = takeovers
        self._handovers = handovers
        self._catching_up = catching_up
        self._laggards: dict[tuple[int, NodeId], tuple[int, int]] = {}
        """(slot, peer) that is behind -> (its durable sequence, when that was seen), oldest
        first."""
        self._next_part = 0
        self._swept_at_ms = 0
        self._found = False
        """Whether this round has found anything to do."""
        self._is_quiet = False
        """Whether neither the last round nor this one, so far, has found anything to do."""

    def tick(self) -> None:
        """Check some of the slots for work that has stalled because a message was lost.

        The slots are divided into `SWEEP_PARTS` groups, which are checked one after another at
        regular intervals. If this method is called late, it checks several groups.
        """
        self._note(self._is_busy() or bool(self._ctx.disks.full or self._ctx.slow_nodes.standings))
        if self._laggards:
            self._recheck_laggards()
        part_ms = SWEEP_PART_MS * (QUIET_FACTOR if self._is_quiet else 1)
        due = min((self._ctx.now_ms - self._swept_at_ms) // part_ms, SWEEP_PARTS)
        if not due:
            return
        self._swept_at_ms = self._ctx.now_ms
        for _ in range(min(due, max(1, ITERATION_SLOTS_MAX * SWEEP_PARTS // len(self._slots)))):
            self._walk(self._next_part)
            self._next_part = (self._next_part + 1) % SWEEP_PARTS
            if self._next_part == 0:
                self._is_quiet = not self._found
                self._found = False

    def _is_busy(self) -> bool:
        return (
            self._takeovers.is_busy or self._handovers.is_busy or bool(self._catching_up.under_way)
        )

    def _note(self, found: bool) -> None:
        if found:
            self._is_quiet = False
            self._found = True

    def _walk(self, part: int) -> None:
        takeovers = self._takeovers
        announced = self._ctx.leaders.announced
        reachable = self._ctx.reachable
        me = self._ctx.me
        now_ms = self._ctx.now_ms
        gives_away = me in self._ctx.retiring or me in self._ctx.disks.full
        in_step = self._expected_up_to_date()
        full = self._ctx.disks.full
        laggards = self._laggards
        partly_connected = self._ctx.connectivity.partly_connected()
        slow = self._ctx.slow_nodes.having(Standing.SLOW)
        lost: list[int] = []
        for number in range(part, len(self._slots), SWEEP_PARTS):
            slot = self._slots[number]
            if slot is None:
                continue
            primary = slot.role
            if primary is None:
                leader = announced.get(number)
                if leader not in reachable or (
                    leader in partly_connected and self._has_quorum_unlike_leader(slot)
                ):
                    lost.append(number)
                elif leader in slow and should_replace_slow_primary(slot, self._ctx):  # R38
                    takeovers.renew_ballot(slot)
            elif not isinstance(primary, Primary) or not primary.serving:
                takeovers.active.add(number)
            else:
                if primary.handing_to is None and (slot.config.sets[-1][0] != me or gives_away):
                    self._handovers.consider(slot)
                sequence = slot.sequence
                durable = primary.durable
                for peer in primary.peers:
                    at = durable.get(peer, -1)
                    if at < sequence and (
                        peer in in_step or (peer in full and primary.committed < sequence)
                    ):
                        laggards.setdefault((number, peer), (at, now_ms))
        if lost:
            takeovers.add_orphans(lost)
        self._note(self._is_busy())

    def _has_quorum_unlike_leader(self, slot: Slot) -> bool:
        """Whether this node reaches a quorum of the slot, and its primary does not (R10)."""
        ctx = self._ctx
        return leader_with_quorum(slot, ctx) is None and is_quorum(ctx.reachable, slot.config)

    def _expected_up_to_date(self) -> set[NodeId]:
        """Return the peers that should be up to date: reachable, disk not full, not catching up."""
        ctx = self._ctx
        # If a peer that is catching up were sent `Establish` (the primary's log position) for all
        # slots at once, it would answer with hundreds of requests for missed writes (`Gap`). Both
        # nodes would then do nothing else for 0.2 s.
        return (ctx.reachable - ctx.disks.full).difference(self._catching_up.under_way)

    def _recheck_laggards(self) -> None:
        """Restart the catch-up of lagging replicas that have made no progress for a second.

        Such a replica is sent the primary's log position (`Establish`), so that it asks for the
        writes that it lacks. For a replica with a full disk, `_catch_up_full_peer` is used.
        """
        now_ms = self._ctx.now_ms
        in_step = self._expected_up_to_date()
        full = self._ctx.disks.full
        oldest = islice(self._laggards.items(), ITERATION_SLOTS_MAX)
        due = [*takewhile(lambda item: now_ms - item[1][1] >= LAGGARD_INTERVAL_MS, oldest)]
        for (number, peer), (before, _) in due:
            del self._laggards[number, peer]
            slot = self._slots[number]
            primary = slot.role if slot is not None else None
            if slot is None or not isinstance(primary, Primary) or not primary.serving:
                continue
            at = primary.durable.get(peer, -1)
            if at != before or peer not in primary.peers:
                continue
            if (peer in in_step and send_establish(slot, primary, peer, self._ctx)) or (
                peer in full and self._catch_up_full_peer(slot, primary, peer, at)
            ):
                self._laggards[number, peer] = (at, now_ms)
                self._note(found=True)

    def _catch_up_full_peer(self, slot: Slot, primary: Primary, peer: NodeId, at: int) -> bool:
        """Send missed writes to a peer with a full disk, if the slot cannot commit without it.

        Such a peer does not ask for missed writes by itself. ``at`` is the last sequence number
        that it acknowledged, or -1 for none. Returns False if the peer is not needed.
        """
        ctx = self._ctx
        if primary.committed == slot.sequence or not ctx.disks.is_needed(slot, peer):
            return False
        if at < 0:  # the peer has not entered this ballot, so it does ask for content
            return send_establish(slot, primary, peer, ctx)
        # Start from the last position that the peer acknowledged. If the peer has moved on since,
        # it ignores the transfer (R11), and its next acknowledgement tells its position.
        position = Position(primary.ballot, at)
        # The peer echoes nothing (`replication.resending`), so each repetition waits twice as long.
        wait_ms = SEND_AGAIN_MS
        last = primary.transfers.get(peer)
        if last is not None and last.base == position and not last.has_reconnected:
            if ctx.now_ms - last.sent_ms < last.probe_after_ms:
                return True
            wait_ms = min(2 * last.probe_after_ms, FULL_PEER_WAIT_MS_MAX)
        with suppress(Damage):  # R18: the scrub finds it
            gap = Gap(
                slot.number, primary.ballot, position, slot.runs, NO_POSITION, slot.long_begin
            )
            on_gap(slot, peer, gap, ctx)
        if (page := primary.transfers.get(peer)) is not None and page is not last:
            page.probe_after_ms = wait_ms
        return True
