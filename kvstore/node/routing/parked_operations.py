"""Operations that wait until their slot has a primary.

While other nodes take over the slots of a dead one, all requests for these slots would wait. Under
load they would soon fill the node's limit of requests, and it would refuse requests for slots that
do have a primary. So only a part of the admitted requests may wait. Others are refused and can be
repeated safely, because no primary has received them. An operation that may have been started
already (rule 4 of `protocol.md`) always waits.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Final

from kvstore.cluster.operations import Code, Failed
from kvstore.node.routing.pending_request import PendingRequest, Ticket

LIMIT_DIVISOR: Final = 2
"""Requests that wait for a primary may use at most 1/`LIMIT_DIVISOR` of the request limit."""

NO_PRIMARY: Final = Failed(
    Code.OVERLOADED,
    "the slot has no primary now, and too many requests are already waiting for one",
    retry_after_ms=50,
)


class ParkedOperations:
    """The operations that wait for their slot to get a primary, grouped by slot."""

    def __init__(self) -> None:
        self._waiting: defaultdict[int, list[Ticket]] = defaultdict(list)
        self.requests: dict[PendingRequest, int] = {}
        """Requests with waiting operations, and how many each has."""

    def add(self, ticket: Ticket) -> None:
        """Queue an operation until its slot has a primary."""
        pending, index = ticket
        pending.has_waited = True
        self._waiting[pending.slots[index]].append(ticket)
        self.requests[pending] = self.requests.get(pending, 0) + 1

    def is_full_for(self, ticket: Ticket, limit: int) -> bool:
        """Return whether to refuse an operation because too many requests wait for a primary.

        Args:
            ticket: The operation, given as the request that contains it and its index there.
            limit: The node's limit on requests in progress. Requests that wait for a primary may
                use a fixed share of it.
        """
        pending, index = ticket
        full = len(self.requests) * LIMIT_DIVISOR >= limit
        # The limit does not apply to a request that has waited on this node before: for example,
        # its operation was only taken out of this queue for a retry. Nor does it apply to an
        # operation that may have reached a primary: a refusal would claim that it was not executed.
        return full and not pending.has_waited and not pending.is_started(index)

    def pop(self, slot: int) -> list[Ticket]:
        """Remove and return the operations of a slot."""
        tickets = self._waiting.pop(slot, [])
        for ticket in tickets:
            self._count_down(ticket)
        return tickets

    def retry(self, route: Callable[[Ticket], None], wake: Callable[[], None]) -> None:
        """Pass the waiting operations to ``route``, which may add them again.

        The operations of each slot are retried in order. If one still has to wait, the rest of that
        slot's operations are not tried, and stay queued.
        """
        for slot in list(self._waiting):
            tickets = self.pop(slot)
            for place, ticket in enumerate(tickets):
                route(ticket)
                if slot in self._waiting:
                    for other in tickets[place + 1 :]:
                        self.add(other)
                    break
            wake()

    def withdraw(self, is_over: Callable[[Ticket], bool]) -> Iterator[Ticket]:
        """Remove and yield the waiting operations for which ``is_over`` returns True."""
        for slot in list(self._waiting):
            tickets = self.pop(slot)
            for ticket in tickets:
                if is_over(ticket):
                    yield ticket
                else:
                    self.add(ticket)

    def _count_down(self, ticket: Ticket) -> None:
        pending, _ = ticket
        left = self.requests[pending] - 1
        if left:
            self.requests[pending] = left
        else:
            del self.requests[pending]
