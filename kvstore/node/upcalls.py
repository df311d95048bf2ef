"""The calls from a part of a node to a part that is created later: the cycles among the parts.

Calls otherwise go down, to parts that exist already. A cycle remains where an event comes from
below (a link breaks, gossip declares a node dead), or where a part has work for the core loop that
drives it. No constructor may make an upcall.
"""

from collections.abc import Awaitable
from typing import TYPE_CHECKING

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.gossip.members import MemberState
from kvstore.cluster.operations import Result
from kvstore.cluster.replication.messages import Confirmed, SlotMessage
from kvstore.cluster.replication.outputs import RangeValidation
from kvstore.node.ports.gets import Asked
from kvstore.node.routing.pending_request import Ticket
from kvstore.wire.node_protocol import TableNames
from kvstore.wire.protocol import Request, Response, Welcome

if TYPE_CHECKING:
    from kvstore.node.node import Node


class Upcalls:
    """Implements `LinkListener`, `OutputListener`, `MembershipListener` and `Continuation`."""

    def __init__(self, node: Node) -> None:
        self._node = node

    # -- from the links and gossip -------------------------------------------------------------

    def may_take_part(self, welcome: Welcome) -> bool:
        return self._node.membership.may_take_part(welcome)

    def link_up(self, node: NodeId, epoch: int) -> None:
        self._node.table_guard.on_connection(node)  # before any replication message
        self._node.neighbours.link_up(node, epoch)

    def link_down(self, node: NodeId) -> None:
        self._node.neighbours.link_down(node)

    def caught_up(self, node: NodeId) -> None:
        self._node.neighbours.caught_up(node)

    def member_state(self, node: NodeId, state: MemberState) -> None:
        self._node.neighbours.member_state(node, state)

    def on_slot_messages(self, node: NodeId, messages: list[SlotMessage]) -> None:
        if len(messages) == 1 and type(messages[0]) is Confirmed:
            self._node.gets.receive(node, messages[0])
        else:
            self._node.core.receive(node, messages)

    def on_response(self, response: Response) -> None:
        self._node.core.wake()
        self._node.router.on_response(response)

    def on_names(self, node: NodeId, names: TableNames) -> None:
        self._node.table_guard.on_names(node, names)

    def on_topology(self, document: bytes) -> None:
        self._node.membership.on_document(document)

    # -- back into the request path ------------------------------------------------------------

    def wake(self) -> None:
        self._node.core.wake()

    def receive(self, sender: NodeId, messages: list[SlotMessage]) -> None:
        self._node.core.receive(sender, messages)

    def execute(self, asked: Asked) -> None:
        self._node.dispatcher.execute(asked)

    def submit(self, request: Request) -> Awaitable[Response]:
        return self._node.submit(request)

    def release(self, ticket: Ticket, result: Result | None, *, is_cleared: bool = False) -> None:
        self._node.router.release(ticket, result, is_cleared=is_cleared)

    # -- from the request path -----------------------------------------------------------------

    def detour(self, slot: int) -> NodeId | None:
        return self._node.neighbours.detour(slot)

    def leads_changed(self, slots: set[int]) -> None:
        self._node.neighbours.send_leads(slots)

    def validate_ranges(self, request: RangeValidation) -> None:
        self._node.validations.start(request)

    # -- from the membership -------------------------------------------------------------------

    def stop_serving(self) -> None:
        self._node.stop_serving()

    def shut_out_given_up(self) -> None:
        self._node.cluster_frames.shut_out_given_up()

    def encoded_report(self, since_s: int) -> Awaitable[bytes]:
        return self._node.encoded_report(since_s)
