"""Move slots to their owners, within bounds that protect users (rules 13 to 15).

`replication.reconfigure` knows the steps by which one slot changes its members. This file decides
which slots start, how many at once, and how fast their content is sent. There are two bounds:

* As primary, a node moves at most `Moves.in_flight_max` slots at once, and fewer while it serves
  users (`scheduling.waves`). Slots with an unreachable member, or with too few, come first.
* Content for new members goes through a token bucket (`replication.throttle`). A request that
  finds it empty waits here, one for each slot and member. So does any request for content once
  `ITERATION_BYTES_MAX` were read in the same iteration.

New members have a bound of their own (`scheduling.incoming_copies`).

A move starts only when all new members have free disk space and can be reached, also by the slot's
other members (`replication.connectivity`). If a new member becomes unreachable or full during the
move, the move no longer counts against the first bound.
While moves are paused, only last steps are taken, so that no config stays joint.

A *walk* checks every slot once a second, some slots in each tick, and finds moves that were missed.
It is separate from `scheduling.sweep` because it restarts when the owners change, and slows down
when every slot is on its owners.
"""

from collections.abc import Sequence
from enum import IntEnum
from itertools import chain, islice

import msgspec

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.limits import MOVES_IN_FLIGHT_MAX
from kvstore.cluster.replication.candidate import send_establish
from kvstore.cluster.replication.context import Context
from kvstore.cluster.replication.messages import Chunk, Fetch, Gap, Install, More, Pulled
from kvstore.cluster.replication.reconfigure import (
    change,
    is_config_committed,
    is_ready,
    next_config,
)
from kvstore.cluster.replication.slot import Primary, Slot
from kvstore.cluster.replication.slot_config import SlotConfig
from kvstore.cluster.replication.throttle import Throttle
from kvstore.cluster.replication.transfer import on_fetch, on_gap, on_more
from kvstore.cluster.scheduling.handovers import Handovers
from kvstore.cluster.scheduling.incoming_copies import IncomingCopies
from kvstore.cluster.scheduling.surplus import Surpluses
from kvstore.cluster.scheduling.waves import Waves

FIRST_CHECK_SLOTS = 512
"""Number of slots that are checked as soon as the owners change; the others follow within one
walk."""

WALK_MS = 1_000
"""Duration of a walk over all slots."""

WALK_PART_MAX = 2_048
"""Maximum number of slots that a late tick checks; more would make the next tick late too."""

QUIET_WALK_MS = 5_000
"""Duration of a walk if the last walk found nothing to move. At `WALK_MS` such walks took 0.7 % of
a core."""

REMIND_INTERVAL_MS = 250
"""Interval at which a primary looks for learners whose transfer is idle."""

ITERATION_BYTES_MAX = 1_048_576
"""Maximum bytes that one iteration of the event loop reads for state transfers; the rest waits.
Reading, checking, encoding and sending them blocks other requests for some milliseconds."""

SLOT_COST_BYTES = 8_192
KEY_COST_BYTES = 128
"""The fixed costs of a slot and of a key in a state transfer, converted to bytes read."""


class Stage(IntEnum):
    """The stage of a slot's move to new owners."""

    WAITING = 1
    """The move is queued, or waits for a node that cannot be reached."""
    COPYING = 2
    """The primary sends the slot to the new members (R13)."""
    JOINT = 3
    """The config is joint: a commit needs a majority of the old and of the new members (R14)."""


class Move(msgspec.Struct, frozen=True):
    """The move of one slot, as its primary sees it."""

    slot: int
    stage: Stage
    members: tuple[NodeId, ...]
    learners: tuple[NodeId, ...]
    wanted: tuple[NodeId, ...]
    urgent: bool
    """Whether a member is unreachable, or the slot has too few members."""
    copied_bytes: int
    copied_records: int


class Moves:
    """Migrates the slots that this node leads to the nodes that the topology assigns them to."""

    def __init__(self, slots: Sequence[Slot | None], ctx: Context, handovers: Handovers) -> None:
        self._slots = slots
        self._ctx = ctx
        self._handovers = handovers
        self.wanted: Sequence[tuple[NodeId, ...]] = ()
        """The owners of every slot; set before the first tick."""
        self._urgent: dict[int, None] = {}
        self._others: dict[int, None] = {}
        """Slots that this node leads and that have yet to start their move, in their order. All
        slots in `_urgent` come before those in `_others`."""
        self._blocked: dict[int, None] = {}
        """Slots that had to wait for a new owner that is unreachable or full; the walk retries
        them."""
        self.active: set[int] = set()
        """Slots that this node leads and that are moving."""
        self._stalled: set[int] = set()
        """The slots in `active` that wait for a new member that is unreachable or full."""
        self._deferred: dict[tuple[int, NodeId], Gap | Fetch | More] = {}
        """Requests for content that wait for the throttle, or for another iteration."""
        self._iteration_ms = 0
        self._iteration_bytes = 0
        """The time of the last iteration that read content, and how much it has read."""
        self.incoming = IncomingCopies(
            slots, ctx, self._moves_max, lambda number: ctx.me in self.wanted[number]
        )
        self._surpluses = Surpluses(ctx)
        self._walked_at_ms = 0
        self._reminded_at_ms = 0
        self._walk_ms = WALK_MS
        self._walk_at = 0
        """The next slot of the walk."""
        self.in_flight_max = MOVES_IN_FLIGHT_MAX
        self.waves = Waves()
        self.is_surveyed = False
        """Whether every slot has been checked since the owners changed."""
        self._copies_last_walk = 0
        self._copies_this_walk = 0
        """Copies that are still needed, according to the last walk and so far in this one."""
        self.paused = False
        self.done_total = 0
        """Slots that reached their owners while this node led them."""

    @property
    def throttle(self) -> Throttle:
        """The rate limiter for data sent to new members; `Throttle.set_rate` applies at once."""
        return self._ctx.throttle

    def set_owners(self, owners: Sequence[tuple[NodeId, ...]]) -> None:
        """Set the nodes that should hold each slot, and start looking for slots to move."""
        assert len(owners) == len(self._slots)
        assert all(owners), "a slot has owners"
        self.wanted = owners
        self._walk_at = 0
        self._walk_ms = WALK_MS
        self.is_surveyed = False
        self._walk(min(FIRST_CHECK_SLOTS, len(self._slots)))

    @property
    def pending(self) -> int:
        """Number of slots led by this node that have yet to move to their assigned nodes; O(1)."""
        return len(self.active) + len(self._urgent) + len(self._others) + len(self._blocked)

    @property
    def copies_pending(self) -> int:
        """Number of replicas that pending moves still have to create, as of the last check."""
        return self._copies_last_walk if self.pending else 0

    def list_pending(self, limit: int) -> list[Move]:
        """Return up to ``limit`` of the slot moves that this node has yet to finish; O(limit).

        Moves that are in progress come first.
        """
        numbers = islice(chain(self.active, self._urgent, self._others, self._blocked), limit)
        slots = (self._slots[number] for number in numbers)
        return [self._view(slot) for slot in slots if slot is not None and self._leads(slot)]

    def note_user_request(self, at_ms: int) -> None:
        """Slow moves down for a while after a user's request, if a copy rate limit is set."""
        if self._ctx.throttle.bytes_per_s is not None:
            self.waves.slow_down(at_ms)

    def _moves_max(self) -> int:
        throttle = self._ctx.throttle
        return self.waves.size(
            self.in_flight_max,
            throttle.spent_total,
            self._ctx.now_ms,
            urgent_page_bytes=throttle.message_bytes if self._urgent else None,
        )

    def _view(self, slot: Slot) -> Move:
        primary = slot.role
        config = slot.config
        assert isinstance(primary, Primary)
        stage = Stage.COPYING if config.learners else Stage.WAITING
        copied = primary.copy_progress.values()
        return Move(
            slot.number,
            Stage.JOINT if len(config.sets) > 1 else stage,
            config.members,
            config.learners,
            self.wanted[slot.number],
            self._is_urgent(slot),
            sum(size for size, _ in copied),
            sum(records for _, records in copied),
        )

    @staticmethod
    def _leads(slot: Slot) -> bool:
        return isinstance(slot.role, Primary) and slot.role.serving

    def _is_urgent(self, slot: Slot) -> bool:
        members = slot.config.members
        wanted = self.wanted[slot.number]
        return len(members) < len(wanted) or not self._ctx.reachable.issuperset(members)

    def on_leading(self, slot: Slot) -> None:
        """Queue or resume the move of a slot that this node has begun to lead."""
        self._walk_ms = WALK_MS
        if _is_stable(slot.config):
            if next_config(slot.config, self.wanted[slot.number]) is not None:
                self._queue(slot)
        else:
            self.active.add(slot.number)
            self.advance(slot)

    def advance(self, slot: Slot) -> None:
        """Propose the next membership change that moves a slot towards its target nodes.

        Does nothing if the change cannot be made yet, for example because the previous change is
        not committed or a new replica is still catching up. If no change is left, the move is
        recorded as finished. See rule 14 of `protocol.md`.
        """
        primary = slot.role
        if not isinstance(primary, Primary) or not primary.serving:
            self._stop_tracking(slot.number)
            return
        if not is_config_committed(primary) or primary.handing_to is not None:
            return
        step = next_config(slot.config, self.wanted[slot.number])
        if step is None:
            if slot.number in self.active:
                self._stop_tracking(slot.number)
                self.done_total += 1
                primary.copy_progress.clear()
                self._handovers.consider(slot)  # R14: the primary may have left the members
                self._start_moves()
        elif is_ready(slot, primary, step, self._ctx) and not (self.paused and step.learners):
            self.active.add(slot.number)
            change(slot, primary, step, self._ctx)
            for node in step.learners:
                send_establish(slot, primary, node, self._ctx)

    def _stop_tracking(self, number: int) -> None:
        self.active.discard(number)
        self._stalled.discard(number)

    def _start_moves(self) -> None:
        """Start queued slot moves, up to the limit on concurrent moves.

        Nothing starts until at least half of that capacity is free, so that moves start in batches.
        The moves of a batch share one network frame and one fsync at each step.
        """
        moves_max = self._moves_max()
        free = moves_max - len(self.active) + len(self._stalled)
        if self.paused or 2 * free < moves_max or not (self._urgent or self._others):
            return
        if not self.waves.begin(self._ctx.now_ms, urgent=bool(self._urgent)):
            return
        while free > 0 and (queue := self._urgent or self._others):
            number = next(iter(queue))
            del queue[number]
            slot = self._slots[number]
            if slot is not None and self._leads(slot):
                if self._are_new_members_available(slot):
                    self.advance(slot)
                    if number in self.active:
                        free -= 1
                    self.waves.count_move(len(slot.config.learners))
                else:
                    self._blocked[number] = None

    def _are_new_members_available(self, slot: Slot) -> bool:
        """Whether all nodes that must get a copy of the slot are reachable and have disk space."""
        ctx = self._ctx
        members = slot.config.members
        new = set(self.wanted[slot.number]).difference(members)
        return new <= ctx.reachable - ctx.disks.full and ctx.connectivity.allows_move(members, new)

    def on_content_request(self, slot: Slot, sender: NodeId, message: Gap | Fetch | More) -> None:
        """Answer or defer a request for a state transfer; learners are rate-limited.

        See rule 13 of `protocol.md`.
        """
        if self._is_answered(slot, sender, message):
            return
        waiting = self._deferred.get((slot.number, sender))
        if waiting is not None or not self._may_send(slot, sender):
            if not isinstance(waiting, Fetch | More):  # a Gap must not restart a copy
                self._deferred[slot.number, sender] = message
            return
        sends = self._ctx.out.send
        before = len(sends.get(sender, ()))
        if isinstance(message, Gap):
            on_gap(slot, sender, message, self._ctx)
        elif isinstance(message, More):
            on_more(slot, sender, message, self._ctx)
        else:
            on_fetch(slot, sender, message, self._ctx)
        for answer in sends.get(sender, [])[before:]:
            if isinstance(answer, Install | Pulled | Chunk):
                page = answer if isinstance(answer, Chunk) else answer.content
                changes = page.changes
                keys = max(len(page.changes), len(page.entries))
                self._iteration_bytes += SLOT_COST_BYTES + KEY_COST_BYTES * keys
                self._iteration_bytes += sum(len(record) for _, record in changes if record)

    def _is_answered(self, slot: Slot, peer: NodeId, request: Gap | Fetch | More) -> bool:
        """Return whether the requested page may be on its way. If so, check for its loss (R11)."""
        primary = slot.role
        if not isinstance(primary, Primary) or primary.ballot != request.ballot:
            return False
        page = primary.transfers.get(peer)
        if page is None or primary.durable.get(peer, -1) >= page.read_at:
            return False
        if not page.answers(request, self._ctx.now_ms):
            return False
        if page.begin_probe(self._ctx.now_ms):
            if peer in self._ctx.disks.full and not request.echo:  # it may never answer the probe
                return False
            send_establish(slot, primary, peer, self._ctx)
        return True

    def _may_send(self, slot: Slot, peer: NodeId) -> bool:
        """Return whether a state transfer may send data to the peer now.

        Each event loop iteration has a byte budget, and transfers to learners are also
        rate-limited.
        """
        if self._iteration_ms != self._ctx.now_ms:
            self._iteration_ms = self._ctx.now_ms
            self._iteration_bytes = 0
        if self._iteration_bytes >= ITERATION_BYTES_MAX:
            return False
        return peer not in slot.config.learners or self._has_room()

    def _has_room(self) -> bool:
        return not self.paused and self.throttle.has_room(self._ctx.now_ms)

    def _send_deferred(self) -> None:
        for number, peer in list(self._deferred):
            slot = self._slots[number]
            assert slot is not None
            if self._may_send(slot, peer):
                self.on_content_request(slot, peer, self._deferred.pop((number, peer)))

    def tick(self) -> None:
        """Do the periodic work of moving slots to other nodes.

        Send the state transfers that were deferred, search for more slots that must move, advance
        the moves in progress, and start queued moves.
        """
        self._send_deferred()
        throttled = bool(self._deferred)
        self.waves.pass_time(self._ctx.now_ms, throttled=throttled, moving=bool(self.active))
        self.incoming.tick()
        self._continue_walk()
        remind = self._ctx.now_ms - self._reminded_at_ms >= REMIND_INTERVAL_MS
        if remind:
            self._reminded_at_ms = self._ctx.now_ms
        for number in list(self.active):
            slot = self._slots[number]
            assert slot is not None
            self.advance(slot)
            if remind and isinstance(slot.role, Primary):
                self._remind_learners(slot, slot.role)
        self._start_moves()

    def _remind_learners(self, slot: Slot, primary: Primary) -> None:
        """Resend `Establish`, the primary's announcement, to learners whose transfer is idle.

        A learner is a node that is receiving a copy of the slot and has no vote yet. Its transfer
        can stall because it had no disk space or missed a message.
        """
        ctx = self._ctx
        for node in slot.config.learners:
            if node not in ctx.reachable or (slot.number, node) in self._deferred:
                continue
            page = primary.transfers.get(node)
            if page is None or page.begin_probe(ctx.now_ms):
                send_establish(slot, primary, node, ctx)

    def _continue_walk(self) -> None:
        """Check the next slots of the periodic search for slots that must move to other nodes.

        The number of slots checked is proportional to the time since the previous check.
        """
        count = len(self._slots)
        part = count * (self._ctx.now_ms - self._walked_at_ms) // self._walk_ms
        if count <= part and count <= WALK_PART_MAX:
            self._walk_at = 0
            self._walk(count)
        elif part:
            self._walk(min(self._walk_at + min(part, WALK_PART_MAX), count))

    def _walk(self, end: int) -> None:
        """Check the next slots, up to number ``end``, and queue those that have to move."""
        self._walked_at_ms = self._ctx.now_ms
        if self._walk_at == 0:
            self._surpluses.begin_walk()
            self._copies_this_walk = 0
        slots = self._slots
        wanted = self.wanted
        me = self._ctx.me
        active = self.active
        urgent = self._urgent
        others = self._others
        blocked = self._blocked
        for n in range(self._walk_at, end):
            slot = slots[n]
            if slot is None:
                continue
            # No function call here: this runs for every slot, and nearly all have nothing to do.
            role = slot.role
            config = slot.config
            if role is None:
                needs_no_check = me in wanted[n] or not slot.holds_state
            else:
                needs_no_check = type(role) is not Primary or (
                    role.serving and config.sets == (wanted[n],) and not config.learners
                )
            if not needs_no_check or n in active or n in urgent or n in others or n in blocked:
                self._check_slot(slot)
        self._walk_at = end
        if end == len(self._slots):
            self._walk_at = 0
            self._copies_last_walk = self._copies_this_walk
            self.is_surveyed = True
            busy = self.pending or self._surpluses.found_any
            self._walk_ms = WALK_MS if busy else QUIET_WALK_MS
        self._start_moves()

    def _check_slot(self, slot: Slot) -> None:
        ctx = self._ctx
        number = slot.number
        wanted = self.wanted[slot.number]
        role = slot.role
        self._stop_tracking(number)
        for queue in (self._urgent, self._others, self._blocked):
            queue.pop(number, None)
        if not slot.holds_state:
            return
        if role is None:
            if ctx.me not in wanted:
                self._surpluses.ask_leader(slot)
        elif isinstance(role, Primary) and role.serving:
            config = slot.config
            if not _is_stable(config) or not is_config_committed(role):
                self.active.add(number)
                self._copies_this_walk += len(config.learners)
                if not self._are_new_members_available(slot):
                    self._stalled.add(number)
            elif config.sets[0] != wanted:
                self._copies_this_walk += len(set(wanted).difference(config.sets[0]))
                self._queue(slot)

    def _queue(self, slot: Slot) -> None:
        """Queue a slot for its move; slots that lack copies come first."""
        queue = self._urgent if self._is_urgent(slot) else self._others
        queue[slot.number] = None


def _is_stable(config: SlotConfig) -> bool:
    """Whether the config shows no change of members in progress."""
    return len(config.sets) == 1 and not config.learners
