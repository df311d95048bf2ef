"""Creating, encoding and decoding the topology document.

The document travels as MessagePack. Equal topologies encode to equal bytes, because the nodes are
kept in the order of their ids. Bytes from outside are validated here, once; all other code assumes
that a `Topology` is valid.
"""

from collections.abc import Iterable

import msgspec

from kvstore.cluster.limits import REPLICAS_DEFAULT, SLOT_COUNT_DEFAULT, TOPOLOGY_BYTES_MAX
from kvstore.cluster.topology.document import (
    FOUNDING_EPOCH,
    Node,
    Topology,
    TopologyError,
    check_topology,
)
from kvstore.cluster.topology.owners import assign_owners, check_owners

_DECODER = msgspec.msgpack.Decoder(Topology)
_ENCODER = msgspec.msgpack.Encoder()


def found_topology(
    cluster_id: str,
    cluster_name: str,
    nodes: Iterable[Node],
    *,
    slot_count: int = SLOT_COUNT_DEFAULT,
    replicas: int = REPLICAS_DEFAULT,
) -> Topology:
    """Create the initial topology document of a new cluster.

    See rule 16 of `protocol.md`.

    Raises:
        TopologyError: a node or a setting is invalid.
    """
    ordered = tuple(sorted(nodes, key=lambda node: node.id))
    topology = Topology(cluster_id, cluster_name, FOUNDING_EPOCH, slot_count, replicas, ordered)
    check_topology(topology)
    return assign_owners(topology)


def encode_topology(topology: Topology) -> bytes:
    """Encode a topology as a MessagePack array of its fields; equal topologies give equal bytes.

    The last two fields, `Topology.primary_zone` and `Topology.transactions`, are newer than the
    rest, and releases that do not know them refuse an array that has them. So they are dropped from
    the end of the array while they are unset.
    """
    fields = msgspec.structs.astuple(topology)
    if not topology.transactions:
        fields = fields[:-1] if topology.primary_zone else fields[:-2]
    return _ENCODER.encode(fields)


def decode_topology(data: bytes) -> Topology:
    """Decode and validate a topology; `data` may come from anywhere.

    Raises:
        TopologyError: the bytes are no valid topology.
    """
    if len(data) > TOPOLOGY_BYTES_MAX:
        raise TopologyError(
            f"a topology of {len(data)} bytes is larger than the limit of {TOPOLOGY_BYTES_MAX}"
        )
    try:
        topology = _DECODER.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise TopologyError(f"these {len(data)} bytes are not a topology: {error}") from error
    check_topology(topology)
    try:
        check_owners(topology)
    except ValueError as error:
        raise TopologyError(str(error)) from error
    return topology
