"""Reconnects nodes whose addresses have changed.

A node that is known under a host name keeps that name, so it has no new address when the machine
behind the name changes. This module is for nodes whose advertised address itself has changed.

A node that comes back at another address tells the members that it reaches. They connect to it
there, and enter the address into the topology.

If all nodes have new addresses, none of them is where the topology says, and the topology can only
be changed when a majority of them have found each other. So each node asks the addresses of its own
settings (``founders`` or ``join``) which node answers there, and connects to that one. The two tell
each other where they are, and where the nodes are that they have met before. So one address that
all nodes know is enough. Then each enters its own addresses into the topology
(`membership.automatic_changes`).

Nodes may also have swapped their addresses. Then the topology still lists another node at the new
address. That node's address is cleared first; it enters its new address as soon as it runs.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.topology.changes import Readdress
from kvstore.cluster.topology.codec import decode_topology
from kvstore.cluster.topology.document import Node as Member
from kvstore.cluster.topology.document import Topology, TopologyError
from kvstore.cluster.topology.system_slot import voters
from kvstore.common.log import get_logger
from kvstore.errors import SetupError
from kvstore.node.dialling import Dialler
from kvstore.node.membership.founding import ask, greet
from kvstore.node.neighbours import PeerLinks
from kvstore.wire.node_protocol import (
    ChangeTopology,
    TopologyChanged,
    TopologyDocument,
    TopologyQuery,
)
from kvstore.wire.protocol import Hello, Welcome

log = get_logger(__name__)

SEARCH_INTERVAL_S: Final = 0.5

HANDSHAKE_TIMEOUT_S: Final = 0.5
"""Timeout of a handshake; a running node answers within milliseconds."""

ANNOUNCE_TIMEOUT_S: Final = 2.0
"""Timeout for telling a member this node's new address.

The member learns the address even if it cannot change the topology in time.
"""


async def check_moved(former_address: str, me: Member, hello: Hello, dialler: Dialler) -> None:
    """Check that this node may move from `former_address` to its new address, ``me.address``.

    Raises:
        SetupError: a node with the same id still runs at `former_address`, so this node's data
            directory is a copy. Also raised if a different node runs at the new address.
    """
    there, here = await asyncio.gather(
        greet(former_address, hello, dialler, HANDSHAKE_TIMEOUT_S),
        greet(me.address, hello, dialler, HANDSHAKE_TIMEOUT_S),
        return_exceptions=True,
    )
    if isinstance(there, Welcome) and there.node == me.id:
        raise SetupError(
            f"node {there.name!r} still runs at {former_address}, and this data directory is a"
            f" copy of that node's. An additional node at {me.address} needs an empty --data-dir"
            " and --join"
        )
    if isinstance(here, Welcome) and here.node != me.id:
        raise SetupError(
            f"node {here.name!r} runs at {me.address}: give this node an address of its own "
            "(--advertised-address)"
        )


async def tell_members(topology: Topology, me: Member, hello: Hello, dialler: Dialler) -> None:
    """Send this node's new address to the peers that hold replicas of the stored topology."""
    deciding = voters(topology)
    others = [node for node in topology.nodes if node.id in deciding and node.id != me.id]
    answers = await asyncio.gather(
        *(ask(node.address, hello, _readdress(me), dialler, ANNOUNCE_TIMEOUT_S) for node in others),
        return_exceptions=True,
    )
    if not any(isinstance(answer, TopologyChanged) for answer in answers):
        log.warning(
            "no other node answers at its last known address. If they have new addresses too, list"
            " those in the founders or join setting",
            looked_at=[node.address for node in others],
        )


def next_readdress(topology: Topology, me: NodeId, addresses: tuple[str, str]) -> Readdress:
    """Return the next topology change needed to record the new addresses of the node `me`.

    `addresses` has the node port address and the HTTP address. If the topology still lists another
    node at one of them, the returned change first frees that address: it gives the other node
    placeholder addresses.
    """
    for node in topology.nodes:
        if node.id != me and not {node.address, node.http_address}.isdisjoint(addresses):
            nowhere = f"{node.id:012x}.invalid"  # a name that never exists (RFC 6761)
            return Readdress(f"{node.id:012x}", f"{nowhere}:1", f"{nowhere}:2")
    return Readdress(f"{me:012x}", *addresses)


async def find_moved_nodes(
    me: Member, hello: Hello, addresses: Iterable[str], links: PeerLinks
) -> None:
    """Search for peers whose addresses may have changed, until all peers are connected.

    Each peer that answers supplies more addresses to try.

    Args:
        me: This node, at its new addresses.
        hello: This node's handshake.
        addresses: The addresses to try first.
        links: Connections to the peers.
    """
    found: dict[str, NodeId] = dict.fromkeys(addresses, 0)
    while not all(links.names().values()):
        missing = [address for address, node in found.items() if not links.names().get(node)]
        met = await asyncio.gather(
            *(_exchange_addresses(address, me, hello, links) for address in missing)
        )
        for address, (node, others) in zip(missing, met, strict=True):
            found[address] = node
            found |= dict.fromkeys(others.difference(found), 0)
        await asyncio.sleep(SEARCH_INTERVAL_S)


async def _exchange_addresses(
    address: str, me: Member, hello: Hello, links: PeerLinks
) -> tuple[NodeId, set[str]]:
    """Send our new address to the node at ``address``, and ask for the addresses of other peers.

    If our link to that node is down, the link is redirected to ``address``.

    Returns:
        The id of that node, and the addresses that it lists for the peers that this node cannot
            reach. If no node answers, the id is 0 and the set is empty.
    """
    dialler = links.dialler
    now = asyncio.get_running_loop().time
    try:
        begun = now()
        welcome = await greet(address, hello, dialler)
        greeting_s = now() - begun  # a distant node needs this long for the next handshake too
        if links.names().get(welcome.node) is False:
            log.info("found a node at a new address", peer=welcome.name, address=address)
            links.redirect(welcome.node, address)
        with suppress(TimeoutError):  # the change may need nodes that are still missing
            await ask(address, hello, _readdress(me), dialler, greeting_s + HANDSHAKE_TIMEOUT_S)
        answer = await ask(address, hello, TopologyQuery(), dialler)
        document = answer.topology if isinstance(answer, TopologyDocument) else b""
        known = decode_topology(document)
    except OSError, SetupError, TopologyError:
        return 0, set()
    reached = links.names()
    return welcome.node, {node.address for node in known.nodes if reached.get(node.id) is False}


def _readdress(me: Member) -> ChangeTopology:
    return ChangeTopology(id=1, change=Readdress(f"{me.id:012x}", me.address, me.http_address))
