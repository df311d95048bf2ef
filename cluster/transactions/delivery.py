"""How a step reaches the primary of a slot.

A step is addressed to a slot and never to a node, so an answer finds the new primary after a
takeover. The sender uses the primary that it knows. If it knows none that it can reach, it sends
the step through some other node, which passes it on once: a broken link between two primaries must
not leave a lock behind. A primary that reaches no quorum may have been deposed without knowing it,
so it also sends the steps that end a transaction through another node.

Nothing here is reliable. A step that finds no primary is dropped, and its sender repeats it.
"""

from collections import deque
from typing import TYPE_CHECKING

from kvstore.cluster.replication.messages import Step
from kvstore.cluster.replication.quorum import is_quorum
from kvstore.cluster.replication.steps import Finish, Finished, Inquire

if TYPE_CHECKING:
    from kvstore.cluster.ballot import NodeId
    from kvstore.cluster.replication.context import Context
    from kvstore.cluster.replication.steps import StepBody
    from kvstore.cluster.transactions.host import Host

_FIBONACCI_MULTIPLIER = 0x9E3779B9
"""Scatters consecutive numbers. With round-robin, two steps that are repeated together through two
relays would each get the same relay every time."""


class Delivery:
    """Routes this node's transaction messages (steps) to the primaries of their slots."""

    def __init__(self, host: Host, ctx: Context) -> None:
        self._host = host
        self._ctx = ctx
        self._relayed_count = 0
        self.inbox: deque[Step] = deque()
        """Steps for slots that this node leads. They are handled at the end of the tick, so that no
        handler runs inside another."""

    def send(self, slot: int, body: StepBody) -> None:
        """Send a transaction message to the primary of a slot."""
        node = self.primary_of(slot) or self._next_relay()
        if node == self._ctx.me:
            self.inbox.append(Step(slot, body))
            is_ending = type(body) in (Finish, Finished, Inquire)
            node = self._next_relay() if is_ending and self._lacks_quorum(slot) else None
        if node is not None:
            self._ctx.out.send[node].append(Step(slot, body))

    def relay(self, step: Step) -> None:
        """Forward a transaction message to its slot's primary, unless it was forwarded before."""
        if not step.is_relayed and (node := self.primary_of(step.slot)) is not None:
            self._ctx.out.send[node].append(Step(step.slot, step.body, is_relayed=True))

    def primary_of(self, slot: int) -> NodeId | None:
        """Return the primary of a slot, or None if no reachable primary is known.

        If none is known and this node is the next candidate, this node also starts the slot's
        election at once (rule 10 of `protocol.md`).
        """
        node = self._host.leader_of(slot)
        if node is None:
            self._host.route(slot)  # its answer is only a candidate, which may never win
        return node

    def _lacks_quorum(self, number: int) -> bool:
        slot = self._host.slots[number]
        assert slot is not None
        return not is_quorum(self._ctx.reachable, slot.config)

    def _next_relay(self) -> NodeId | None:
        peers = sorted(self._ctx.reachable - {self._ctx.me})
        self._relayed_count += 1
        return (
            peers[(self._relayed_count * _FIBONACCI_MULTIPLIER >> 32) % len(peers)]
            if peers
            else None
        )
