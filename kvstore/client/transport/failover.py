"""Tells a busy node from a failed one, by the same rule for both clients.

**A request stays open until the kernel, a witness or a probe shows a failure.**

If hundreds of clients repeated their late requests, and opened new connections for them, busy nodes
would soon do nothing else. So a client only examines the connection of an overdue request:

- The kernel knows if the node's machine does not acknowledge packets.
- A *witness* is another node, which says what gossip knows. It detects a node that is frozen or cut
  off from its peers. A witness that is late too shows nothing: the whole cluster is probably busy.
- A *probe* (`transport.probes`) finds the faults that no witness sees, such as a proxy that has
  dropped the connection.

Questions cost the nodes time as well. They become rarer the longer a request waits, and begin later
while answers are slow. A connection that is transferring data is never given up.

There is no I/O here. The rule is a flow (`kvstore.client.exchange`), which each transport runs.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import count
from math import inf
from struct import unpack
from typing import Final, Protocol

from kvstore.client.exchange import PATIENCE_S, Exchange, Flow, Pause, Reply, Send, is_silence
from kvstore.client.retry import RESPONSE_S
from kvstore.client.transport.greeting import Greeting
from kvstore.client.transport.probes import CHECK_INTERVAL_S, Probes
from kvstore.cluster.operations import Failed
from kvstore.wire.protocol import Response, RouteQuery, Routes

OVERDUE_S_MIN: Final = RESPONSE_S
"""When a request is overdue, unless the cluster is busy. Gossip suspects a frozen node by then."""

STEP_S: Final = 0.25
"""The time between the first two questions about a request. It doubles with each further one."""

PAUSE_S: Final = 1.25
"""The pause of questions and probes after a witness has not answered. If all connections were
dropped, a probe must still find that out within the default timeout."""

BUSY_S: Final = 0.05
"""A witness that needs longer shows a busy cluster. The following requests are overdue later."""

ANSWER_S_MAX: Final = 0.5
"""The longest wait for a witness. Its connection does not count as silent by then."""

QUESTION_ID_MIN: Final = 2**48
"""The ids of all other frames are lower."""


class Unanswered(Protocol):
    """A request that was sent at the time `asked_at`. See `Send.patience_s`."""

    asked_at: float
    patience_s: float


class Connection(Protocol):
    """What the rule needs to know about a connection of either transport."""

    address: str
    greeting: Greeting
    probes: Probes
    round_trip_allowance_s: float
    received_at: float
    answered_at: float
    """When the node has last answered a request, and not just a probe."""

    def unanswered(self) -> Collection[Unanswered]:
        """Return the requests that the rule applies to."""

    def is_transferring(self, now: float) -> bool:
        """Whether a partly sent or partly received frame is making progress."""

    def is_known_broken(self) -> bool:
        """Whether the kernel is waiting in vain for an acknowledgement."""

    def send_probe(self) -> None:
        """Send a probe, if `Probes.begin` returns one."""


type Candidate = tuple[str, Connection | None]
"""The address of a possible witness, and the open connection to it, if there is one."""

type Candidates = Callable[[], Iterable[Candidate]]


class Failover:
    """The rule for the connections of one client. `now` is a monotonic clock in seconds."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._question_ids = count(QUESTION_ID_MIN)
        self.witnesses: Callable[[str], list[str]] = lambda late: []
        """Returns the addresses at which to ask about a late node, the most promising first."""
        self.overdue_s = OVERDUE_S_MIN
        """When a request is overdue. It is longer from a busy witness until a quick answer."""
        self._busy_until = -inf
        """`overdue_s` says nothing about requests that are sent later."""

    def note_reply(self, reply: Reply, took_s: float) -> None:
        """Record the duration of a request. Call this only while `overdue_s` is raised."""
        # A busy node refuses much sooner than it serves.
        if isinstance(reply, Response) and Failed not in map(type, reply.results):
            self.overdue_s = max(OVERDUE_S_MIN, 3 * took_s)
            self._busy_until = self._now() + took_s

    def monitor(self, late: Connection, candidates: Candidates) -> Flow[bool]:
        """Return True once a connection has to be given up, or False once nothing is unanswered.

        `candidates` returns those of `Failover.witnesses` that the transport can ask now.
        """
        while requests := late.unanswered():
            left_s = min(map(self._overdue_at, requests)) - self._now()
            if left_s > 0:  # meanwhile, a quick answer of another node may lower `overdue_s`
                yield Pause(min(max(left_s, 0.001), STEP_S))
            elif (yield from self._examine(late, candidates)):
                return True
        return False

    def _overdue_at(self, request: Unanswered) -> float:
        # The patience grows with each attempt without an answer, and so does the trust in the node.
        least_s = OVERDUE_S_MIN * request.patience_s / PATIENCE_S
        busy_s = self.overdue_s if request.asked_at < self._busy_until else 0.0
        return request.asked_at + max(busy_s, least_s)

    def _examine(self, late: Connection, candidates: Candidates) -> Flow[bool]:
        """Return True if the connection fails, or False if all overdue requests get answers."""
        now = self._now()
        newest = -inf
        """When the newest of the overdue requests was sent."""
        questions = 0
        question_at = now
        paused_until = now
        interval_s = STEP_S
        probe_at = now + CHECK_INTERVAL_S
        while requests := late.unanswered():
            overdue = [each.asked_at for each in requests if self._overdue_at(each) <= now]
            if overdue and max(overdue) > newest:
                newest = max(overdue)
                question_at = now
                interval_s = STEP_S
            elif min(each.asked_at for each in requests) > newest:
                break
            is_transferring = late.is_transferring(now)
            if now >= max(question_at, paused_until) and not is_transferring:
                if now - late.received_at > STEP_S and late.is_known_broken():
                    return True
                question_at = now + interval_s
                reply = yield from self._ask(_ranked([*candidates()], late), questions, question_at)
                if type(reply) is Routes and reports_failure(reply, late, now):
                    return True
                if reply is not None and is_silence(reply):
                    paused_until = question_at + PAUSE_S
                    if not (questions or late.probes.is_unanswered):
                        probe_at = paused_until
                questions += 1
                interval_s *= 2
            if now >= probe_at:
                has_progress = is_transferring or now - late.received_at < CHECK_INTERVAL_S
                if late.probes.check(has_progress=has_progress):
                    late.send_probe()
                patience_s = max(each.patience_s for each in requests)
                if late.probes.silent_s >= patience_s + late.round_trip_allowance_s:
                    return True
                probe_at = now + CHECK_INTERVAL_S
            due = now + STEP_S
            yield Pause(max(0.0, due - self._now()))
            now = max(due, self._now())  # a timer may fire early
        return False

    def _ask(self, witnesses: list[str], questions: int, until: float) -> Flow[Reply | None]:
        """Ask the next witness for its whole routing table, which has the state of each node."""
        asked_at = self._now()
        reply = None
        if witnesses:
            send = Send(witnesses[questions % len(witnesses)], RouteQuery(next(self._question_ids)))
            (reply,) = yield Exchange([send], min(until, asked_at + ANSWER_S_MAX))
        if not witnesses or self._now() - asked_at > BUSY_S:
            self.overdue_s = max(self.overdue_s if asked_at < self._busy_until else 0.0, PAUSE_S)
            self._busy_until = max(self._busy_until, self._now() + PAUSE_S)
        return reply


def _ranked(candidates: Sequence[Candidate], late: Connection) -> list[str]:
    """Return the connected witnesses first. Omit the late node, which may have another address."""
    node = late.greeting.node
    connected = [address for address, each in candidates if each and each.greeting.node != node]
    return connected + [address for address, each in candidates if each is None]


def reports_failure(routes: Routes, late: Connection, now: float) -> bool:
    """Return whether a witness's routing table says that the node of a connection has failed.

    A node with a slow disk or link stays alive, but the others take over its slots (rule 38). So it
    has also failed if it leads no slot, while another node leads several. That holds only at its
    own address, because a tunnel or a load balancer also leads to healthy nodes that only forward.

    Busy nodes often suspect each other, so a suspicion does not count while the node answers.
    """
    is_answering = now - late.answered_at < OVERDUE_S_MIN
    counts = Counter(unpack(f">{len(routes.primaries) // 2}H", routes.primaries))
    led = [counts[index] for index in range(len(routes.nodes))]
    for each, slots in zip(routes.nodes, led, strict=True):
        if each.id == late.greeting.node:
            is_replaced = each.address == late.address and not slots and max(led) > 1
            is_up = each.state == "alive" or (each.state == "suspect" and is_answering)
            return is_replaced or not is_up
    return False
