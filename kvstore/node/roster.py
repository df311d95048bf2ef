"""Who this node is, and which nodes its cluster has.

Most parts of a node need these facts, so the roster is created first, and calls none of them.
`Membership` gives it each new topology. Whether a node can be reached is known to `Neighbours`.
"""

from typing import Final, Protocol

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.old_forms import NO_MEMBER_TEXT
from kvstore.cluster.operations import Code, Failed
from kvstore.cluster.topology.codec import encode_topology
from kvstore.cluster.topology.document import Node as Member
from kvstore.cluster.topology.document import Topology
from kvstore.cluster.topology.starts import Start
from kvstore.node.cluster_clock import ClusterClock
from kvstore.wire.protocol import PROTOCOL_VERSION, Hello, Welcome
from kvstore.wire.releases import THIS_RELEASE

NO_MEMBER: Final = Failed(Code.UNAVAILABLE, NO_MEMBER_TEXT, retry_after_ms=200)


class Starts(Protocol):
    """The part of `membership.old_copies.OldCopies` that handshakes and gossip announce."""

    present: Start | None
    given_up: list[NodeId]

    def remembered(self, node: NodeId) -> Start | None:
        """Return the latest known start of a peer."""


class Roster:
    """The topology, the names of the nodes, and this node's handshakes."""

    def __init__(
        self, *, me: Member, topology: Topology, starts: Starts, clock: ClusterClock
    ) -> None:
        self.me = me.id
        self.name = (topology.node(me.id) or me).name
        """This node's name in the topology, which may differ from the name it was started with."""
        self.topology = topology
        """The newest topology that this node knows."""
        self.starts = starts
        self._clock = clock
        self._list_members()

    def adopt(self, topology: Topology) -> None:
        """Replace the topology. If that does not list this node, `leave` must follow."""
        self.topology = topology
        if topology.node(self.me) is not None:
            self._list_members()

    def _list_members(self) -> None:
        self.members = {member.id: member for member in self.topology.nodes}
        """All nodes of the topology, including this one; empty after `leave`."""
        self.is_member = self.me in self.members
        self.names = {member.id: member.name for member in self.topology.nodes}
        """Kept after `leave`."""

    def leave(self) -> None:
        """Forget the members, because this node takes no part in the cluster any more."""
        self.members = {}
        self.is_member = False

    def not_serving(self) -> Failed | None:
        """Return the error for requests if this node is no longer a member; else None."""
        return None if self.is_member else NO_MEMBER

    def knows(self, node: NodeId) -> bool:
        """Whether the topology lists this node."""
        return node in self.members

    def is_peer(self, handshake: object) -> bool:
        """Whether a connection with this handshake was opened by a node of this cluster."""
        if not isinstance(handshake, Hello) or handshake.role == "client":
            return False
        return handshake.node in self.members

    def is_given_up(self, node: NodeId) -> bool:
        """Whether an operator has declared ``node`` permanently lost (`kvstore accept-loss`)."""
        return node in self.starts.given_up

    def name_of(self, node: NodeId, unlisted: str = "") -> str:
        """Return a node's name.

        For an unknown node, return ``unlisted``, or the node's id in hex if ``unlisted`` is empty.
        """
        return self.names.get(node) or unlisted or f"{node:012x}"

    def document(self) -> bytes:
        """The newest topology, encoded."""
        return encode_topology(self.topology)

    def hello(self, role: str) -> Hello:
        """Build this node's handshake, which is the first frame on a connection to a peer.

        `role` is the kind of connection: "node" for data, or "gossip".
        """
        return Hello(
            version=PROTOCOL_VERSION,
            role=role,
            cluster_id=self.topology.cluster_id,
            cluster_name=self.topology.cluster_name,
            node=self.me,
            name=self.name,
            takes_answers=True,
            release=THIS_RELEASE,
        )

    def welcome(self, guest: NodeId) -> Welcome:
        """Build the reply to the handshake (`Hello`) of the connecting node ``guest``.

        If this node's topology does not list ``guest``, the reply includes the topology's epoch
        (version number). ``guest`` can then tell whether its own topology is newer.
        """
        return Welcome(
            version=PROTOCOL_VERSION,
            cluster_id=self.topology.cluster_id,
            cluster_name=self.topology.cluster_name,
            node=self.me,
            name=self.name,
            epoch=0 if self.knows(guest) else self.topology.epoch,
            remembered=self.starts.remembered(guest),
            given_up=self.starts.given_up,
            release=THIS_RELEASE,
            unix_ms=self._clock.own.unix_ms(),
        )
