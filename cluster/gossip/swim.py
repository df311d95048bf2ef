"""The failure detector: SWIM with Lifeguard, as a state machine without clock or sockets.

In each *period* a node sends `Ping` to one other member. If no answer arrives in time, it asks a
few helpers to ping the member too (`PingReq`), and pings it again. If nobody has heard from the
member by the end of the period, the node *suspects* it and says so. A suspected member that is
alive hears of this and refutes it with a higher incarnation. Otherwise it is declared dead at its
deadline (`gossip.suspicion`). Updates about members travel in these same messages
(`gossip.broadcasts`). Each message also carries one entry of the sender's table in turn, which
repairs what was lost.

Sources: Das, Gupta and Motivala, SWIM, DSN 2002; Dadgar, Phillips and Currey, Lifeguard,
arXiv:1707.00788 (local health, suspicion by confirmation, and the buddy rule: a ping to a suspected
member tells it of the suspicion). The work of a node in a period does not depend on the number of
members (`docs/internals/architecture.md`).

Deviations from SWIM:

- The time to answer follows the measured answer times (`gossip.answer_times`).
- A silent member is pinged twice more, and a flapping one has more time to answer, because a false
  accusation costs all nodes.
- Dead members are still probed now and then, because they remain members until the topology
  changes, and a partition may heal.
- A node that repeats a refuted accusation learns of the refutation in the answer.
- A node that was frozen moves its deadlines by the time that it missed.

Safety never depends on this file: a wrong verdict only reroutes requests, and never loses data.
"""

from collections.abc import Iterable

import msgspec

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.gossip.answer_times import AnswerTimes
from kvstore.cluster.gossip.awareness import Awareness
from kvstore.cluster.gossip.broadcasts import ACCUSATION_SENDS, CONFIRMATION_SENDS, Broadcasts
from kvstore.cluster.gossip.members import (
    Member,
    MemberEvent,
    MemberState,
    MemberUpdate,
    presumed_alive,
)
from kvstore.cluster.gossip.messages import GossipMessage, Ping, PingAck, PingNack, PingReq
from kvstore.cluster.gossip.probe_order import Chance, ProbeOrder
from kvstore.cluster.gossip.settings import SwimSettings
from kvstore.cluster.gossip.suspicion import Suspicion

Sends = list[tuple[NodeId, GossipMessage]]
"""Messages to send, each with its receiver."""


class Probe(msgspec.Struct, gc=False):
    """A probe of a member that has not been answered yet."""

    target: NodeId
    indirect_due_ms: int
    """When to repeat the probe: first via helpers too, later only directly."""
    due_ms: int
    """When to accuse the member if nobody has heard from it."""
    is_repeated: bool = False
    helpers: int = 0
    """Helpers that were asked to probe the member too."""
    nacks: int = 0
    """Helpers that answered that they cannot reach the member either."""


class Relay(msgspec.Struct, frozen=True, gc=False):
    """A ping that this node sends on behalf of another node."""

    origin: NodeId
    number: int
    due_ms: int


class Swim:
    """One node's failure detector, which probes other members by the SWIM gossip protocol.

    Args:
        me: The id of this node.
        settings: See `SwimSettings`.
        rng: Chooses the order of probes, and the members that are asked to probe indirectly.
        now_ms: Monotonic time.
    """

    def __init__(self, me: NodeId, settings: SwimSettings, rng: Chance, now_ms: int) -> None:
        self.me = me
        self.incarnation = 0
        self._settings = settings
        self._rng = rng
        self._members: dict[NodeId, Member] = {me: presumed_alive(now_ms)}
        self._down: list[NodeId] = []
        self._awareness = Awareness(settings.health_score_max)
        self._answers = AnswerTimes(settings.probe_timeout_ms)
        self._broadcasts = Broadcasts()
        self._suspicions: dict[NodeId, Suspicion] = {}
        self._expiring_suspect: NodeId | None = None
        """The suspect that will be declared dead next, if that is soon. Every message names it, so
        that a node with newer information can object. Most accusations are refuted long before
        their deadline; naming those too was the largest part of the cost of a false accusation."""
        self._probes: dict[int, Probe] = {}
        self._relays: dict[int, Relay] = {}
        self._events: list[MemberEvent] = []
        self._order = ProbeOrder(rng)
        self._number = 0
        self._period_due_ms = now_ms
        self._dead_due_ms = 0
        self._has_stopped = False
        self.is_idle = False
        """Set by the caller: nobody uses this node, so it may probe less often."""

    @property
    def health_score(self) -> int:
        """This node's local health score (`gossip.awareness`): 0 is healthy, higher is worse."""
        return self._awareness.score

    @property
    def distance_ms(self) -> int:
        """The network round-trip time to a typical cluster member, excluding delays from load."""
        return self._answers.distance_ms

    def slowest_ms(self, nodes: set[NodeId]) -> int:
        """Return the latest round-trip time to the slowest of these members."""
        return self._answers.slowest_ms(nodes)

    def members(self) -> dict[NodeId, Member]:
        """Return all members, this node included; the caller must not change them."""
        return self._members

    def state(self, node: NodeId) -> MemberState:
        """Return the state that this node believes a member to be in."""
        return self._members[node].state

    def take_events(self) -> list[MemberEvent]:
        """Return the changes of members' states, such as alive to dead, since the last call.

        The oldest change comes first.
        """
        events = self._events
        self._events = []
        return events

    def next_due_ms(self) -> int:
        """Return when `tick` must be called next. Handling a message can make that time earlier."""
        due_ms = self._period_due_ms
        for probe in self._probes.values():
            due_ms = min(due_ms, probe.indirect_due_ms)
        for relay in self._relays.values():
            due_ms = min(due_ms, relay.due_ms)
        for suspicion in self._suspicions.values():
            due_ms = min(due_ms, suspicion.due_ms)
        return due_ms

    def join(self, nodes: Iterable[NodeId], now_ms: int) -> None:
        """Start monitoring these cluster members; those that are new are presumed alive."""
        alive = presumed_alive(now_ms)
        known = self._members
        new_members = {node: alive for node in nodes if node not in known}
        self._members |= new_members
        self._order.add(new_members)

    def remove(self, node: NodeId) -> None:
        """Stop monitoring a node that is no longer a cluster member."""
        assert node != self.me
        del self._members[node]
        self._order.remove(node)
        self._answers.forget(node)
        if node in self._down:
            self._down.remove(node)
        self._suspicions.pop(node, None)
        self._broadcasts.drop(node)
        self._probes = {n: p for n, p in self._probes.items() if p.target != node}
        self._relays = {n: r for n, r in self._relays.items() if r.origin != node}

    def leave(self, now_ms: int) -> Sends:
        """Tell a few other members that this node stops on purpose; they tell the rest."""
        self._has_stopped = True
        self._apply_update(MemberUpdate(self.me, self.incarnation, MemberState.STOPPED), now_ms)
        number = self._next_number()
        return [(node, Ping(number, self._piggyback(node))) for node in self._helpers()]

    def tick(self, now_ms: int) -> Sends:
        """Send the probes that are due, and suspect or declare dead the members that timed out."""
        if self._has_stopped:
            return []
        self._compensate_for_pause(now_ms)
        sends: Sends = []
        for number, probe in [*self._probes.items()]:
            if now_ms >= probe.due_ms:
                del self._probes[number]
                self._on_probe_timeout(probe, now_ms)
            elif now_ms >= probe.indirect_due_ms:
                sends += self._repeat_probe(number, probe)
        for number, relay in list(self._relays.items()):
            if now_ms >= relay.due_ms:
                del self._relays[number]
                sends.append((relay.origin, PingNack(relay.number, self._piggyback(relay.origin))))
        if self._suspicions:
            self._expire_suspicions(now_ms)
        if now_ms >= self._period_due_ms:
            period_ms = self._awareness.stretch_ms(self._settings.probe_interval_ms)
            if self.is_idle and not (self._suspicions or self._broadcasts or self._down):
                period_ms *= self._settings.idle_factor
            self._period_due_ms = now_ms + period_ms
            sends += self._begin_period(now_ms)
        return sends

    def _expire_suspicions(self, now_ms: int) -> None:
        """Declare overdue suspects dead, and note which suspect will be overdue next."""
        soon_ms = now_ms + self._suspicion_ms()
        self._expiring_suspect = None
        for due_ms, node in sorted((s.due_ms, node) for node, s in self._suspicions.items()):
            if due_ms > now_ms:
                self._expiring_suspect = node if due_ms <= soon_ms else None
                break
            incarnation = self._members[node].incarnation
            self._apply_update(MemberUpdate(node, incarnation, MemberState.DEAD, self.me), now_ms)

    def _compensate_for_pause(self, now_ms: int) -> None:
        """Extend probe and suspicion deadlines by the time for which this process was stalled.

        A stall of up to one probe interval is ignored.
        """
        late_ms = now_ms - self.next_due_ms()
        if late_ms <= self._settings.probe_interval_ms:
            return
        self._awareness.add(1)
        for probe in self._probes.values():
            probe.indirect_due_ms += late_ms
            probe.due_ms += late_ms
        for suspicion in self._suspicions.values():
            suspicion.delay(late_ms)

    def _begin_period(self, now_ms: int) -> Sends:
        sends: Sends = []
        target = self._next_target()
        if target is not None:
            sends += self._probe(target, now_ms)
        if now_ms >= self._dead_due_ms:
            self._dead_due_ms = now_ms + self._settings.dead_probe_interval_ms
            if self._down:
                node = self._down[self._rng.randrange(len(self._down))]
                sends.append((node, Ping(self._next_number(), self._piggyback(node))))
        return sends

    def _next_target(self) -> NodeId | None:
        """Return the next member to probe, skipping those that are down or already being probed."""
        probed = self._probed()
        for _ in range(len(self._order)):
            node = self._order.next()
            if self._members[node].state < MemberState.DEAD and node not in probed:
                return node
        return None

    def _probe(self, target: NodeId, now_ms: int, *, direct: bool = True) -> Sends:
        stretch_ms = self._awareness.stretch_ms
        extra_ms = self._answers.extra_ms
        wait_ms = stretch_ms(self._settings.probe_timeout_ms) + extra_ms if direct else 0
        number = self._next_number()
        due_ms = now_ms + stretch_ms(self._settings.probe_interval_ms) + 3 * extra_ms
        is_large = len(self._members) >= self._settings.flapping_from_members
        if direct and is_large and self._members[target].is_flapping(now_ms):
            due_ms += self._settings.flapping_grace_ms
        probe = Probe(target, now_ms + wait_ms, due_ms)
        self._probes[number] = probe
        if direct:
            self._answers.note_ping(target, number, now_ms)
            return [(target, Ping(number, self._piggyback(target)))]
        return self._ask_helpers(number, probe)

    def _ask_helpers(self, number: int, probe: Probe) -> Sends:
        helpers = self._helpers(probe.target)
        probe.helpers = len(helpers)
        probe.indirect_due_ms = probe.due_ms
        return [
            (node, PingReq(number, probe.target, self._piggyback(probe.target))) for node in helpers
        ]

    def _repeat_probe(self, number: int, probe: Probe) -> Sends:
        """Return the messages that retry an unanswered probe of a cluster member.

        ``number`` is the probe's id, which the answers will carry. A probe is retried up to twice:

        - The first retry pings the member, and asks other members to ping it too.
        - The second retry only pings the member. It is due halfway between the first retry and the
          probe's deadline.
        """
        ping = (probe.target, Ping(number, self._piggyback(probe.target)))
        if probe.is_repeated:
            probe.indirect_due_ms = probe.due_ms
            return [ping]
        again_ms = (probe.indirect_due_ms + probe.due_ms) // 2
        sends = self._ask_helpers(number, probe)
        probe.is_repeated = True
        probe.indirect_due_ms = again_ms
        return [*sends, ping]

    def _on_probe_timeout(self, probe: Probe, now_ms: int) -> None:
        """Mark a member as suspected if its probe got no direct or indirect answer in time."""
        missing = probe.helpers - probe.nacks
        self._awareness.add(missing if probe.helpers else 1)  # this node may be the slow one
        member = self._members[probe.target]
        if member.state is MemberState.ALIVE:
            accused = MemberUpdate(probe.target, member.incarnation, MemberState.SUSPECT, self.me)
            self._apply_update(accused, now_ms)
        elif member.state is MemberState.SUSPECT:
            self._confirm(probe.target, self.me)

    def on_message(self, sender: NodeId, message: GossipMessage, now_ms: int) -> Sends:
        """Handle a failure detector message; ignore it if the sender is not a cluster member."""
        if sender not in self._members or self._has_stopped:
            return []
        refuted: list[NodeId] = []
        for update in message.updates:
            member = self._members.get(update.node)
            if member is None:
                continue
            if update.incarnation >= member.incarnation:
                self._on_update(update, member, now_ms)
            elif update.state is not MemberState.ALIVE:
                refuted.append(update.node)
        match message:
            case Ping(number=number):
                return [(sender, PingAck(number, self._piggyback(sender, *refuted)))]
            case PingReq(number=number, target=target):
                return self._on_request(sender, number, target, now_ms)
            case PingAck(number=number):
                self._answers.note_answer(sender, number, now_ms)
                return self._on_ack(number)
            case PingNack(number=number):
                if number in self._probes:
                    self._probes[number].nacks += 1
                return []

    def on_unreachable(self, node: NodeId, now_ms: int) -> Sends:
        """Probe a member indirectly at once, because the transport cannot reach it."""
        if self._has_stopped or node not in self._members:
            return []
        if self._members[node].state is not MemberState.ALIVE or node in self._probed():
            return []
        return self._probe(node, now_ms, direct=False)

    def _on_request(self, origin: NodeId, number: int, target: NodeId, now_ms: int) -> Sends:
        if target not in self._members:
            return []
        if target == self.me:
            return [(origin, PingAck(number, self._piggyback(origin)))]
        mine = self._next_number()
        due_ms = now_ms + self._settings.relay_timeout_ms + self._answers.extra_ms
        self._relays[mine] = Relay(origin, number, due_ms)
        return [(target, Ping(mine, self._piggyback(target)))]

    def _on_ack(self, number: int) -> Sends:
        relay = self._relays.pop(number, None)
        if relay is not None:
            return [(relay.origin, PingAck(relay.number, self._piggyback(relay.origin)))]
        if self._probes.pop(number, None) is not None:
            self._awareness.add(-1)
        return []

    def _on_update(self, update: MemberUpdate, member: Member, now_ms: int) -> None:
        if update.node == self.me:
            self._refute(update, now_ms)
        elif member.loses_to(update):
            self._apply_update(update, now_ms)
        elif (
            update.state is MemberState.SUSPECT
            and member.state is MemberState.SUSPECT
            and update.incarnation == member.incarnation
        ):
            self._confirm(update.node, update.accuser)

    def _refute(self, update: MemberUpdate, now_ms: int) -> None:
        """Answer a gossiped claim about this node, such as a suspicion, by announcing it is alive.

        The announcement has a higher incarnation number than the claim, so it overrides the claim.
        A claim that is already outdated is ignored.
        """
        if not self._members[self.me].loses_to(update):
            return
        if update.state is not MemberState.ALIVE:
            self._awareness.add(1)
        self.incarnation = update.incarnation + 1
        lives = MemberUpdate(self.me, self.incarnation, MemberState.ALIVE)
        self._members[self.me] = self._members[self.me].after(lives, now_ms)
        self._broadcasts.put(lives)

    def _confirm(self, node: NodeId, accuser: NodeId) -> None:
        if self._suspicions[node].confirm(accuser):
            sends = self._settings.sends_max(len(self._members)) - CONFIRMATION_SENDS
            self._broadcasts.put_detail(self._update(node, accuser), sends=sends)

    def _apply_update(self, update: MemberUpdate, now_ms: int) -> None:
        node = update.node
        before = self._members[update.node]
        member = before.after(update, now_ms)
        self._members[node] = member
        if member.state is not before.state:
            self._events.append(MemberEvent(node, member.state))
            if before.state >= MemberState.DEAD > member.state:
                self._down.remove(node)
            elif member.state >= MemberState.DEAD > before.state:
                self._down.append(node)
        self._suspicions.pop(node, None)
        suspect = member.state is MemberState.SUSPECT
        sends_max = self._settings.sends_max(len(self._members))
        self._broadcasts.put(update, sends=sends_max - ACCUSATION_SENDS if suspect else 0)
        if suspect:
            self._suspicions[node] = self._suspicion(update.accuser, now_ms)
        if member.state is not MemberState.ALIVE:
            next_ms = now_ms + self._settings.probe_interval_ms
            self._period_due_ms = min(self._period_due_ms, next_ms)  # an idle node wakes up

    def _suspicion(self, accuser: NodeId, now_ms: int) -> Suspicion:
        settings = self._settings
        timeout_ms = self._suspicion_ms()
        others = len(self._members) - len(self._down) - 2
        return Suspicion(
            accuser,
            now_ms,
            expected=settings.confirmations if others >= settings.confirmations else 0,
            timeout_ms_min=timeout_ms,
            timeout_ms_max=timeout_ms * settings.suspicion_stretch,
        )

    def _suspicion_ms(self) -> int:
        """Return the minimum time that a suspected member gets before it is declared dead.

        This is the configured suspicion timeout, plus an allowance for network delay in both
        directions: for the suspicion to reach the member, and for its refutation to come back.
        """
        return self._settings.suspicion_ms(len(self._members)) + 2 * self._answers.extra_ms

    def _piggyback(self, receiver: NodeId, *also: NodeId) -> list[MemberUpdate]:
        """Choose the membership updates to piggyback on a message to ``receiver``.

        The result has the updates that are queued for broadcast, and the states of:

        - one member, chosen in round-robin order;
        - the members in ``also``;
        - the receiver, if this node considers it anything but alive;
        - the suspect that will be declared dead next, so that a node that has heard from that
          suspect can object.
        """
        settings = self._settings
        sends_max = settings.sends_max(len(self._members))
        updates = self._broadcasts.select(settings.updates_per_message, sends_max=sends_max)
        named = {update.node for update in updates}
        rotated = self._order.next_in_rotation()
        extra = [self.me if rotated is None else rotated, *also]
        if self._members[receiver].state is not MemberState.ALIVE:
            extra.append(receiver)
        if self._expiring_suspect in self._suspicions:
            extra.append(self._expiring_suspect)
        for node in dict.fromkeys(extra):
            if node not in named:
                suspicion = self._suspicions.get(node)
                accuser = 0 if suspicion is None else min(suspicion.accusers)
                updates.append(self._update(node, accuser))
        return updates

    def _update(self, node: NodeId, accuser: NodeId) -> MemberUpdate:
        member = self._members[node]
        return MemberUpdate(node, member.incarnation, member.state, accuser)

    def _helpers(self, target: NodeId | None = None) -> list[NodeId]:
        """Choose a few random live members other than ``target``, such as for indirect probes."""
        alive = MemberState.ALIVE
        count = self._settings.indirect_probes
        return self._order.sample(count, lambda node: node != target and self.state(node) is alive)

    def _probed(self) -> set[NodeId]:
        return {probe.target for probe in self._probes.values()}

    def _next_number(self) -> int:
        self._number += 1
        return self._number

    def check(self) -> None:
        """Assert the invariants; O(members)."""
        self._order.check()
        states = {node: member.state for node, member in self._members.items()}
        suspects = {node for node, state in states.items() if state is MemberState.SUSPECT}
        assert set(self._suspicions) == suspects, "exactly the suspects have a time limit"
        assert {*self._order} == self._members.keys() - {self.me}
        assert {*self._down} == {n for n, s in states.items() if s >= MemberState.DEAD}
        assert self._has_stopped or states[self.me] is MemberState.ALIVE
        assert self._members[self.me].incarnation == self.incarnation
        assert len(self._broadcasts) <= len(self._members)
        assert len(self._probes) <= len(self._members)
