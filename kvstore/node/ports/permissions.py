"""Who may send which frames, apart from ordinary requests (`security.access` checks those)."""

from typing import Final

from kvstore.cluster.operations import Get, Put, forbidden
from kvstore.cluster.topology.system_slot import TOKENS_KEY
from kvstore.node.ports.connection import Connection
from kvstore.node.ports.port import Port
from kvstore.node.roster import Roster
from kvstore.security.identity import NODE_NAME
from kvstore.security.node_security import NodeSecurity
from kvstore.wire.node_protocol import (
    Frame,
    Gossip,
    LargeSlotMessages,
    Leads,
    Packed,
    SlotMessages,
    TableNames,
    TopologyDocument,
)
from kvstore.wire.protocol import Hello, PausedRead, Request, Response, RouteQuery

FOR_NODES: Final = frozenset((SlotMessages, LargeSlotMessages, Packed, Leads, Gossip, TableNames))
"""Frames that only a node of this cluster may send; so are requests on the system slot."""

NO_ADMINISTRATOR: Final = (
    "access tokens are managed by administrators, who must present a certificate (KVSTORE_CERTS)"
    " or a token (KVSTORE_TOKEN); a cluster without certificates needs none"
)


class Permissions:
    """Checks the sender of a frame."""

    def __init__(self, *, roster: Roster, port: Port, security: NodeSecurity) -> None:
        self._roster = roster
        self._port = port
        self._security = security

    def allow(self, connection: Connection, hello: Hello, frame: Frame) -> bool:
        """Return whether the sender may send this frame; if not, refuse it."""
        # A watch, a backup or an operator's command is in progress without `in_flight`.
        is_lasting = not isinstance(frame, Request | RouteQuery | PausedRead)
        if is_lasting and not self._port.pin(connection, frame):
            return False
        if type(frame) is Request and frame.system:
            return self._may_use_system_slot(connection, hello, frame)
        if type(frame) in FOR_NODES and not self._roster.is_peer(hello):
            self._on_unknown_node(connection, hello)
            return False
        return self._port.permits(connection, frame)

    def _may_use_system_slot(self, connection: Connection, hello: Hello, request: Request) -> bool:
        """Return whether the sender may make this request to the system slot; if not, refuse it.

        The system slot holds the topology and the access tokens.

        - A client may only read and change the tokens. It must have authenticated as an
          administrator, with a certificate or a token.
        - A node of this cluster may access the whole slot. To change the tokens, it must have shown
          the node certificate.

        These rules also hold while the cluster runs without authentication, when anybody can claim
        to be a node or an administrator. They stop a stranger from creating a token at that time,
        and using it after authentication is turned on.
        """
        of_tokens = [op for op in request.ops if isinstance(op, Get | Put) and op.key == TOKENS_KEY]
        changes = [op for op in of_tokens if isinstance(op, Put)]
        access = connection.access
        if connection.is_client and len(of_tokens) == len(request.ops):
            if access.admin and access.name:
                for change in changes:
                    self._security.guard.note_change(change.value, by=access.name)
                return True
            refusal = forbidden(NO_ADMINISTRATOR)
            connection.send(Response(request.id, [refusal] * len(request.ops), {}))
        elif not changes or connection.certificate == NODE_NAME:
            if self._roster.is_peer(hello):
                return True
            self._on_unknown_node(connection, hello)
            return False
        self._security.audit.write("refused", by=connection.remote, why="no administrator")
        connection.refuse("auth", NO_ADMINISTRATOR)
        return False

    def _on_unknown_node(self, connection: Connection, hello: Hello) -> None:
        """Close the connection of a sender that acts as a node, but is not in this node's topology.

        If the sender has this cluster's id, the two nodes disagree about who is a member. For
        example, the sender may have been removed without knowing it. So it is first sent this
        node's topology, which it adopts if that is newer than its own. Any other sender gets an
        error.
        """
        if hello.role != "client" and hello.cluster_id:  # the ids were compared
            connection.send(TopologyDocument(self._roster.document()))
            connection.close(f"{hello.name} is not in this node's topology")
            return
        connection.refuse("cluster", "only nodes of this cluster may send this", kind="stranger")
