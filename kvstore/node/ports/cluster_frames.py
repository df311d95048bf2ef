"""The frames about the cluster itself: gossip, leaders, the topology, and lost nodes.

Most come from other nodes, and some from an operator's commands. Gossip is answered at once, before
any data.
"""

from kvstore.cluster.ballot import NodeId
from kvstore.node.gossip import GossipDriver
from kvstore.node.membership.membership import Membership
from kvstore.node.neighbours import Neighbours
from kvstore.node.ports.connection import Connection
from kvstore.node.ports.peers import GIVEN_UP, Peers
from kvstore.node.roster import Roster
from kvstore.node.routing.disk_room import DiskRoom
from kvstore.node.routing.table_guard import TableGuard
from kvstore.security.audit import AuditLog
from kvstore.wire.node_protocol import (
    ChangeTopology,
    Founding,
    Frame,
    Gossip,
    Leads,
    TableNames,
    TopologyDocument,
    TopologyQuery,
)
from kvstore.wire.protocol import OLD_COPY, Hello, LossQuery, Refused


class ClusterFrames:
    """Passes the frames and connections of other nodes to the parts that follow the cluster."""

    def __init__(
        self,
        *,
        roster: Roster,
        membership: Membership,
        neighbours: Neighbours,
        gossip: GossipDriver,
        peers: Peers,
        disk_room: DiskRoom,
        table_guard: TableGuard,
        audit: AuditLog,
    ) -> None:
        self._roster = roster
        self._membership = membership
        self._neighbours = neighbours
        self._gossip = gossip
        self._peers = peers
        self._disk_room = disk_room
        self._table_guard = table_guard
        self._audit = audit
        self._connections: dict[Connection, None] = {}
        """The connections that `shut_out_given_up` may have to close, the oldest first."""

    def admit(self, connection: Connection, hello: Hello) -> None:
        """Note a new connection. If a peer has opened it, the links to that peer reconnect."""
        self._connections[connection] = None
        if not connection.is_client:
            self._peers.heard_from(hello.node)
        if hello.role == "node" and hello.takes_answers:
            self._peers.answer_over(connection)
            self._table_guard.on_connection(hello.node)

    def leave(self, connection: Connection) -> None:
        """Forget a closed connection."""
        self._connections.pop(connection, None)

    def shut_out_given_up(self) -> None:
        """Disconnect all clients, and the nodes that an operator has declared permanently lost.

        Clients are disconnected so that they learn which nodes were declared lost: the handshake
        tells every client or node that reconnects (rule 19 of `protocol.md`).
        """
        self._peers.break_given_up()
        for connection in list(self._connections):
            if connection.is_client:
                connection.close("nodes were given up")
            elif self._roster.is_given_up(connection.node):
                connection.abort(GIVEN_UP)

    def on_frame(self, connection: Connection, hello: Hello, frame: Frame) -> None:
        """Handle a frame that its sender is permitted to send."""
        match frame:
            case Gossip():
                self._on_gossip(hello.node, frame)
            case Leads():
                try:
                    self._neighbours.on_leads(hello.node, frame)
                except ValueError as error:
                    connection.refuse("frame", str(error))
            case TableNames():
                self._table_guard.on_names(hello.node, frame)
            case Founding():
                connection.send(self._membership.arrival.on_founding(self._roster.topology))
            case TopologyQuery():
                connection.send(self._membership.report())
            case TopologyDocument() if hello.role != "client" and hello.cluster_id:
                # The sender may be missing in this node's topology because that is old.
                self._membership.on_document(frame.topology)
            case ChangeTopology() | LossQuery():
                self._on_change(connection, hello, frame)
            case Refused(reason=reason):
                self._on_refused(connection, hello, reason)
            case _:
                connection.refuse("frame", f"{type(frame).__name__} is not for a server")

    def _on_change(
        self, connection: Connection, hello: Hello, asked: ChangeTopology | LossQuery
    ) -> None:
        by = connection.access.name or connection.remote
        if isinstance(asked, ChangeTopology):
            self._audit.write("topology", by=by, change=repr(asked.change))
            self._membership.on_change(asked, connection.send)
            return
        if asked.accept is not None:
            lost = " ".join(f"{node:012x}" for node in asked.accept.lost)
            self._audit.write("loss accepted", by=by, lost=lost, slots=len(asked.accept.rescues))
            # keep it open: the command needs this connection for its next step
            self._connections.pop(connection, None)
        connection.send(self._membership.on_loss(asked))

    def _on_gossip(self, sender: NodeId, gossip: Gossip) -> None:
        self._gossip.receive(sender, gossip)
        self._disk_room.note(sender, gossip.room_bytes, gossip.disk)
        self._membership.on_epoch(sender, gossip.epoch)
        self._membership.old_copies.remember(sender, gossip.start)

    def _on_refused(self, connection: Connection, hello: Hello, reason: str) -> None:
        """Handle a `Refused` frame from the side that opened the connection, and close it.

        A node refuses to take part in the cluster if it finds that its data directory is an old
        copy, such as a restored disk snapshot. It tells the other nodes so in a `Refused` frame
        with the reason `OLD_COPY`. This method records that, for `kvstore doctor` to report.

        Any other reason, or a sender that is not a node of this cluster, is a protocol error.
        """
        if reason != OLD_COPY or not self._roster.is_peer(hello):
            connection.refuse("frame", "Refused is not for a server")
            return
        self._membership.old_copies.reported.add(hello.node)
        connection.close(f"the data of {hello.name} is an old copy")
