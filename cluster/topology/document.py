"""The topology document: the nodes of the cluster, their weights and their slots.

It is a record of the system slot (rule 17). A change replaces it by compare-and-set and creates the
next epoch, and gossip spreads it. It lists the members and says which of them should own which slot
(`topology.owners`). It only proposes: each slot changes its own members, so an old or wrong
document never endangers data. The document does not know which nodes are alive (see `gossip`) nor
where slots are at present (see their configs).

A document is validated where it is decoded (`topology.codec`) or changed, and assumed to be valid
afterwards. `with_node` and the similar functions leave the owners as they were; `topology.changes`
updates them.

The ``state`` of a node says what is planned for it:

===========  ==========================================================
``active``   owns its share of the slots
``leaving``  owns nothing; what it still holds moves to other nodes
``away``     has been dead for long (`topology.absence`); owns nothing until it returns
===========  ==========================================================
"""

import re
from collections.abc import Iterable
from typing import Final

import msgspec

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.limits import (
    ADDRESS_BYTES_MAX,
    AWAY_AFTER_SECONDS_DEFAULT,
    AWAY_AFTER_SECONDS_MAX,
    COPIES_PER_SECOND_BYTES_DEFAULT,
    COPIES_PER_SECOND_BYTES_MIN,
    NAME_BYTES_MAX,
    NODE_ID_BITS,
    NODE_WEIGHT_DEFAULT,
    NODE_WEIGHT_MAX,
    NODE_WEIGHT_MIN,
    NODES_MAX,
    REPLICAS_MAX,
    SLOT_COUNT_MAX,
)
from kvstore.cluster.placement.ring import Seat
from kvstore.cluster.topology.machines import machine_of

ACTIVE = "active"
LEAVING = "leaving"
AWAY = "away"
STATES = (ACTIVE, LEAVING, AWAY)

FOUNDING_EPOCH: Final = 1

NO_ADDRESSES: Final = ("in-process", "no-http")
"""Placeholders for the peer and HTTP addresses of an embedded store, which no node connects to."""

_ADDRESS: Final = re.compile(
    r"(?:\[[0-9A-Fa-f:.]+\]|(?:[A-Za-z0-9_-]{1,63}\.)*[A-Za-z0-9_-]{1,63}):([0-9]{1,5})"
)
"""``host:port`` as resolvers accept it: labels of 1 to 63 characters, or IPv6 in brackets."""


class TopologyError(ValueError):
    """The topology, or a change of it, is invalid; the message names the node and the value."""


class Node(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A node of the cluster, as listed in the topology.

    ``weight`` is the node's share of the load, relative to other nodes. ``joined`` is the epoch
    (topology version) in which the node joined the cluster.

    ``seat`` is a small number that stands for the node in the table of slot owners and on the hash
    ring. A replacement node takes over the old node's seat, so it gets exactly the same slots. The
    old node's ``seat`` becomes 0, which means no seat.
    """

    id: NodeId
    name: str
    address: str
    http_address: str
    zone: str = ""
    weight: float = NODE_WEIGHT_DEFAULT
    state: str = ACTIVE
    joined: int = 1
    seat: Seat = 0

    @property
    def is_active(self) -> bool:
        """Whether the node's state is "active", which means that slots should be assigned to it."""
        return self.state == ACTIVE

    @property
    def machine(self) -> str:
        """The machine that the node runs on: the host in its address, in normalised form."""
        return machine_of(self.address)


class Topology(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The topology document: the cluster's nodes, settings and slot owners.

    Attributes:
        nodes: Sorted by id, so that equal topologies encode to equal bytes.
        paused: Whether the movement of slots between nodes is paused.
        copy_bytes_per_s: Limits the rate at which each node sends copies. 0 means no limit.
        away_after_s: After a node has been dead for this long, it is marked as away, and its slots
            are assigned to other nodes. 0 disables this.
        owners: The encoded table of the nodes that own each slot; see `topology.owners`.
        primary_zone: If a slot has a replica in this zone, its preferred primary is in this zone.
            If empty, the primaries are spread over all nodes.
        transactions: Unused. Releases up to 0.13 set it before their first transaction.
    """

    cluster_id: str
    cluster_name: str
    epoch: int
    slot_count: int
    replicas: int
    nodes: tuple[Node, ...]
    paused: bool = False
    copy_bytes_per_s: int = COPIES_PER_SECOND_BYTES_DEFAULT
    away_after_s: int = AWAY_AFTER_SECONDS_DEFAULT
    owners: bytes = b""
    primary_zone: str = ""
    transactions: bool = False

    @property
    def system_slot(self) -> int:
        """Number of the extra slot, after all data slots, that stores the topology.

        See rule 17 of `protocol.md`.
        """
        return self.slot_count

    def node(self, node_id: NodeId) -> Node | None:
        """Return the node with this id, if there is one; O(nodes)."""
        return next((node for node in self.nodes if node.id == node_id), None)


def with_node(topology: Topology, node: Node) -> Topology:
    """Return the next version (epoch) of the topology, with this node added.

    Raises:
        TopologyError: the node's id, name or address is taken, or a value is out of range.
    """
    joining = msgspec.structs.replace(node, joined=topology.epoch + 1)
    return _next(topology, (*topology.nodes, joining))


def without_node(topology: Topology, node_id: NodeId) -> Topology:
    """Return the next version (epoch) of the topology, with this node removed.

    Raises:
        TopologyError: the node is not a member, or is the last active node.
    """
    _member(topology, node_id)
    return _next(topology, (node for node in topology.nodes if node.id != node_id))


def with_changed_node(topology: Topology, node_id: NodeId, **changes: object) -> Topology:
    """Return the next version (epoch) of the topology, with the given fields of a node changed.

    Raises:
        TopologyError: the node is unknown, or a value is invalid or taken.
    """
    changed = msgspec.structs.replace(_member(topology, node_id), **changes)
    others = (node for node in topology.nodes if node.id != node_id)
    return _next(topology, (*others, changed))


def with_settings(topology: Topology, **settings: object) -> Topology:
    """Return the next version (epoch) of the topology, with the given cluster settings changed.

    Raises:
        TopologyError: a value is out of range.
    """
    return _next(topology, topology.nodes, **settings)


def check_topology(topology: Topology) -> None:
    """Validate the settings and the nodes of a topology document; O(nodes).

    Raises:
        TopologyError: the topology is invalid. The message describes the first problem found.
    """
    _check_head(topology)
    seen: dict[tuple[str, object], str] = {}
    # A duplicate is reported for the newer node.
    for node in sorted(topology.nodes, key=lambda node: node.joined):
        _check_node(node, topology.epoch)
        for field, value, use in (
            ("id", node.id, "id"),
            ("name", node.name, "name"),
            ("address", node.address, "address"),
            ("address", node.http_address, "HTTP address"),
        ):
            if (field, value) in seen:
                taken = seen[field, value]
                if field == "name":
                    raise TopologyError(f"the name {value!r} is taken: each node needs its own")
                raise TopologyError(f"node {node.name!r}: its {use} {value!r} is taken by {taken}")
            seen[field, value] = f"node {node.name!r} as its {use}"
    ids = [node.id for node in topology.nodes]
    if ids != sorted(ids):
        raise TopologyError("nodes are not in the order of their ids")
    if not any(node.is_active for node in topology.nodes):
        raise TopologyError("no node is active: at least one must own the slots")


def _check_head(topology: Topology) -> None:
    _check_text("the cluster's id", topology.cluster_id, NAME_BYTES_MAX)
    _check_text("the cluster's name", topology.cluster_name, NAME_BYTES_MAX)
    if topology.primary_zone:
        _check_text("the zone of the primaries", topology.primary_zone, NAME_BYTES_MAX)
    if not 1 <= topology.epoch < 2**63:
        raise TopologyError(f"epoch {topology.epoch} is not between 1 and 2**63 - 1")
    count = topology.slot_count
    if not 1 <= count <= SLOT_COUNT_MAX or count & (count - 1):
        raise TopologyError(f"slot count {count} is not a power of two from 1 to {SLOT_COUNT_MAX}")
    if not 1 <= topology.replicas <= REPLICAS_MAX:
        raise TopologyError(
            f"{topology.replicas} replicas are not allowed: the number must be between 1 and"
            f" {REPLICAS_MAX}"
        )
    rate = topology.copy_bytes_per_s
    if rate and not COPIES_PER_SECOND_BYTES_MIN <= rate < 2**63:
        raise TopologyError(
            f"a copy rate of {rate} bytes/s is not allowed: use 0 (no limit) or at least "
            f"{COPIES_PER_SECOND_BYTES_MIN}"
        )
    if not 0 <= topology.away_after_s <= AWAY_AFTER_SECONDS_MAX:
        raise TopologyError(
            f"away_after_s is {topology.away_after_s}: it must be from 0 (never) to "
            f"{AWAY_AFTER_SECONDS_MAX}"
        )
    if not 1 <= len(topology.nodes) <= NODES_MAX:
        raise TopologyError(f"{len(topology.nodes)} nodes: there must be 1 to {NODES_MAX}")


def _check_node(node: Node, epoch: int) -> None:
    label = f"node {node.name!r}"
    if not 1 <= node.id < 2**NODE_ID_BITS:
        raise TopologyError(f"{label}: id {node.id} is not between 1 and 2**{NODE_ID_BITS} - 1")
    _check_text(f"{label}: its name", node.name, NAME_BYTES_MAX)
    _check_address(f"{label}: its address", node.address)
    _check_address(f"{label}: its HTTP address", node.http_address)
    if node.zone:
        _check_text(f"{label}: its zone", node.zone, NAME_BYTES_MAX)
    if not NODE_WEIGHT_MIN <= node.weight <= NODE_WEIGHT_MAX:  # also refuses NaN
        raise TopologyError(
            f"{label}: weight {node.weight} is not between {NODE_WEIGHT_MIN} and {NODE_WEIGHT_MAX}"
        )
    if not 1 <= node.joined <= epoch:
        raise TopologyError(f"{label}: it joined in epoch {node.joined}, not in 1 to {epoch}")
    if not 0 <= node.seat < 2**16:
        raise TopologyError(f"{label}: seat {node.seat} is not below 65,536")
    if node.state not in STATES:
        raise TopologyError(f"{label}: state {node.state!r} must be one of {', '.join(STATES)}")


def _check_text(what: str, text: str, bytes_max: int) -> None:
    if not text:
        raise TopologyError(f"{what} is empty")
    if not text.isprintable() or " " in text:  # also refuses lone surrogates
        raise TopologyError(f"{what} {text!r} contains a space or an unprintable character")
    if len(text.encode()) > bytes_max:
        raise TopologyError(f"{what} {text!r} is longer than {bytes_max} bytes")


def _check_address(what: str, address: str) -> None:
    """Raise `TopologyError` if a node's address is not a valid ``host:port``.

    Every other node will try to connect to the address. The placeholders in `NO_ADDRESSES` are
    accepted too. ``what`` names the address in the error message.
    """
    _check_text(what, address, ADDRESS_BYTES_MAX)
    form = _ADDRESS.fullmatch(address)
    if address in NO_ADDRESSES:
        return
    if form is None or not 1 <= int(form[1]) <= 65_535:
        raise TopologyError(f"{what} {address!r} is not host:port (IPv6 in brackets)")


def _member(topology: Topology, node_id: NodeId) -> Node:
    node = topology.node(node_id)
    if node is None:
        raise TopologyError(f"node {node_id} is not in cluster {topology.cluster_name!r}")
    return node


def _next(topology: Topology, nodes: Iterable[Node], **changes: object) -> Topology:
    ordered = tuple(sorted(nodes, key=lambda node: node.id))
    changed = msgspec.structs.replace(topology, epoch=topology.epoch + 1, nodes=ordered, **changes)
    check_topology(changed)
    return changed
