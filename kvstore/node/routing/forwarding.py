"""Forwards operations to the nodes that lead their slots, in as few requests as possible."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from itertools import count
from typing import Protocol

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.limits import REQUEST_OPERATIONS_MAX
from kvstore.cluster.operations import Code, Failed, Get, Operation, Result, Scan
from kvstore.cluster.slot_table import SlotTable
from kvstore.node.routing.pending_request import (
    PendingRequest,
    Ticket,
)
from kvstore.node.routing.snapshot_reads import SnapshotRead
from kvstore.wire.protocol import Request

type _ForwardedKind = tuple[NodeId, bool, int, int, bool, SnapshotRead | None]
"""What operations must have in common to be forwarded in one request."""


RESPONSE_MARGIN_MS_MIN = 50
RESPONSE_MARGIN_MS_MAX = 250
"""Bounds of the time reserved for the response when several operations are forwarded together."""

_TOO_LARGE = Failed(Code.TOO_LARGE, "the operation does not fit into one frame to its primary")


class Forwarder(Protocol):
    """Forwards the router's requests to other nodes; `ports.peers.Peers` implements this."""

    def forward(self, node: NodeId, request: Request) -> bool:
        """Send a request to a node; False if there is no connection to it.

        Raises:
            ValueError: it does not fit into one frame.
        """


class Forwarding:
    """The operations that wait to be sent to another node, or for its response.

    Args:
        table: The replication core: the state machine of this node's slots.
        links: Connections to the other nodes.
        answer: Sets the result of an operation that cannot be sent at all.
        park: Takes back an operation whose node has no connection.
    """

    def __init__(
        self,
        table: SlotTable,
        links: Forwarder,
        answer: Callable[[Ticket, Result], None],
        park: Callable[[Ticket], None],
    ) -> None:
        self._table = table
        self._links = links
        self._answer = answer
        self._park = park
        self._frame_ids = count(1)
        self.outgoing: defaultdict[tuple[NodeId, bool, int], list[Ticket]] = defaultdict(list)
        """Operations that `send` has to forward, by node, retry flag and deadline."""
        self.sent: dict[int, tuple[NodeId, list[Ticket]]] = {}
        """The node and the operations of each unanswered request, by its id."""

    def send(self, now_ms: int) -> None:
        """Forward the queued operations. Those for one node share a message where possible."""
        outgoing = self.outgoing
        self.outgoing = defaultdict(list)
        batches: defaultdict[_ForwardedKind, list[Ticket]] = defaultdict(list)
        for (leader, retry, deadline_ms), tickets in outgoing.items():
            for ticket in tickets:
                request = ticket[0].request
                snapshot = ticket[0].snapshot
                kind = (leader, retry, deadline_ms, request.client, request.system, snapshot)
                batches[kind].append(ticket)
        for (leader, retry, deadline_ms, client, _, snapshot), tickets in batches.items():
            left_ms = deadline_ms - now_ms
            # The finished results must get back before the caller's timeout.
            if len(tickets) > 1 or snapshot is not None:
                left_ms -= max(RESPONSE_MARGIN_MS_MIN, min(left_ms // 10, RESPONSE_MARGIN_MS_MAX))
            self._forward(leader, tickets, client, retry=retry, left_ms=left_ms)

    def _forward(
        self, leader: NodeId, tickets: list[Ticket], client: int, *, retry: bool, left_ms: int
    ) -> None:
        if len(tickets) > REQUEST_OPERATIONS_MAX:  # the other side accepts no more in one frame
            for at in range(0, len(tickets), REQUEST_OPERATIONS_MAX):
                part = tickets[at : at + REQUEST_OPERATIONS_MAX]
                self._forward(leader, part, client, retry=retry, left_ms=left_ms)
            return
        frame_id = next(self._frame_ids)
        ops: list[Operation] = []
        seen: list[bytes] = []
        numbers: list[int] = []
        hops = 0
        first, _ = tickets[0]
        operations = tickets
        if first.snapshot is not None:
            operations = [(first, index) for index in range(len(first.snapshot.keys))]
        for pending, index in operations:
            request = pending.request
            ops.append(request.ops[index])
            seen.append(request.seen[index] if request.seen else b"")
            numbers.append(request.number + (request.offsets[index] if request.offsets else index))
            hops = max(hops, request.hops)
        number = min(numbers)
        offsets = [n - number for n in numbers]
        confirmed = b""
        if {*map(type, ops)} == {Get}:
            slots = [pending.slots[index] for pending, index in operations]
            confirmed = self._table.reads.vote(leader, slots)
        elif all(type(op) is Scan and op.validation for op in ops):
            confirmed = self._table.reads.vote_in_all(leader)
        request = Request(
            frame_id,
            client,
            number,
            retry,
            max(left_ms, 1),
            hops + 1,
            ops,
            seen,
            offsets,
            first.request.system,
            confirmed,
            snapshot=first.snapshot is not None,
        )
        try:
            sent = self._links.forward(leader, request)
        except ValueError:
            middle = len(tickets) // 2
            if not middle:
                self._answer(tickets[0], _TOO_LARGE)
                return
            for half in (tickets[:middle], tickets[middle:]):
                self._forward(leader, half, client, retry=retry, left_ms=left_ms)
            return
        if sent:
            self.sent[frame_id] = (leader, tickets)
            return
        for ticket in tickets:
            self._park(ticket)

    def withdraw_outgoing_to(self, node: NodeId) -> list[Ticket]:
        """Remove and return the operations that are queued to be forwarded to ``node``."""
        keys = [key for key in self.outgoing if key[0] == node]
        return [ticket for key in keys for ticket in self.outgoing.pop(key)]

    def withdraw_outgoing(self, over: Collection[PendingRequest]) -> set[Ticket]:
        """Remove and return the operations of these requests that are queued for forwarding."""
        found: set[Ticket] = set()
        for key, tickets in list(self.outgoing.items()):
            taken = {ticket for ticket in tickets if ticket[0] in over}
            if taken:
                found |= taken
                self.outgoing[key] = [ticket for ticket in tickets if ticket not in taken]
        return found

    def take_sent_to(self, node: NodeId) -> Iterator[Ticket]:
        """Remove and yield the operations that wait for a response from ``node``."""
        lost = [key for key, (leader, _) in self.sent.items() if leader == node]
        for key in lost:
            yield from self.sent.pop(key)[1]
