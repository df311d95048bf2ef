"""Consistent hashing for programs: which node a key belongs to.

Each node gets a score for the key, and the highest one wins (rendezvous hashing; Thaler and
Ravishankar, 1996). It promises what a ring of virtual nodes does: when a node comes or goes, only
the keys of that node move. It spreads the keys more evenly, and it needs no memory. Each lookup
costs a hash for each node, so this is for up to some hundred nodes.

Some keys are asked for more than others. With bounded loads (Mirrokni, Thorup and Zadimoghaddam,
2016) a node that has more than its share of the work passes new work on to the next one.
"""

import math
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from typing import Final, TypeGuard

from kvstore.common.names import Name, name_text, plain_name
from kvstore.errors import BadRequest

LOAD_FACTOR: Final = 1.25
"""Maximum load of a node, as a multiple of the average load."""


class HashRing:
    """Assigns keys to nodes, so that few keys move when a node is added or removed.

    This is consistent hashing: processes that know the same nodes assign each key to the same node,
    without communicating.

    In this example, the key belongs to "cache3". When that node has much more load than the others,
    the key goes to "cache1" instead.

    >>> ring = HashRing(["cache1", "cache2", "cache3"])
    >>> ring.node("user:7")
    'cache3'
    >>> ring.node("user:7", loads={"cache1": 2, "cache2": 3, "cache3": 9})  # it is too busy
    'cache1'

    Args:
        nodes: The names of the nodes, in any order. A name given as bytes or as an enum member is
            hashed as text. Use a list even for one node. A bare string could mean one name or an
            iterable of one-character names, so the ring has to guess. It splits a string that has
            only letters or only digits, none of them repeated: ``"abc"`` is three nodes. Any other
            string, such as ``"cache1"``, is one node.
    """

    def __init__(self, nodes: Iterable[str]) -> None:
        self.nodes: Final = frozenset([nodes] if _is_one_name(nodes) else nodes)

    def order(self, key: Name) -> list[str]:
        """Return all nodes in order of preference for a key: its own node, then the fallbacks."""
        return sorted(self.nodes, key=lambda node: _score(node, key), reverse=True)

    def node(self, key: Name, loads: Mapping[str, int] | None = None, *, free: int = 0) -> str:
        """Return the node that ``key`` is assigned to.

        Args:
            key: The key to assign, such as a user id.
            loads: The current load of each node, such as its number of open requests. If given,
                busy nodes are skipped: the result is the first node in ``order(key)`` that is not
                busy. A node is busy if its load is at least 1.25 times the average load. The
                average includes this new request.
            free: A node whose load is below this number never counts as busy.

        Raises:
            BadRequest: there are no nodes.
        """
        if not self.nodes:
            raise BadRequest("a hash ring without nodes has no node for a key")
        if loads is None:
            return max(self.nodes, key=lambda node: _score(node, key))
        total = sum(loads.get(node, 0) for node in self.nodes)
        load_limit = max(free, math.ceil(LOAD_FACTOR * (total + 1) / len(self.nodes)))
        return next(node for node in self.order(key) if loads.get(node, 0) < load_limit)


def _is_one_name(nodes: object) -> TypeGuard[str]:
    if type(nodes) is not str:
        return isinstance(plain_name(nodes), str)
    is_distinct = len(set(nodes)) == len(nodes)
    is_one_node_per_character = is_distinct and (nodes.isalpha() or nodes.isdigit())
    return bool(nodes) and not is_one_node_per_character


def _score(node: str, key: Name) -> tuple[bytes, str]:
    node = plain_name(node)
    text = f"{len(node)}:{node}{name_text(key)}".encode("utf-8", "surrogatepass")
    return blake2b(text, digest_size=8).digest(), node
