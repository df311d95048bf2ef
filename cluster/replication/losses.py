"""Which slots would lose their quorum if one or two more groups of nodes failed.

A group is a single node or a zone, as the caller chooses, because nodes fail alone and zones fail
together. A slot can be served while a majority of each of its member sets is up (rule 9), so a slot
with a joint config depends on more nodes, and learners do not count. Slots without a quorum are
left out: no further failure makes them worse.

Slots share a few configs, and a config names at most a dozen nodes. So among a thousand nodes only
groups that meet in some config are combined, not half a million pairs.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from itertools import combinations

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.replication.quorum import is_quorum
from kvstore.cluster.replication.slot_config import SlotConfig


def losses(
    slots_of: Mapping[SlotConfig, int],
    up: AbstractSet[NodeId],
    group_of: Mapping[NodeId, str],
) -> Counter[tuple[str, ...]]:
    """Count the slots that would lose their quorum if one or two groups of nodes failed.

    A group is, for example, a zone or a single node.

    Args:
        slots_of: For each slot membership (`SlotConfig`), the number of slots that have it.
        up: The nodes that are working now.
        group_of: The name of each node's group. A node without a group is assumed not to fail.

    Returns:
        The number of slots lost for each failure, which is given as a sorted tuple of one or two
        group names. A slot counts for a pair of groups only if it survives the failure of each
        group alone. Failures that lose no slot are left out.

    >>> from kvstore.cluster.replication.slot_config import SlotConfig
    >>> losses({SlotConfig(((1, 2, 3),)): 7}, {1, 2, 3}, {1: "a", 2: "a", 3: "b"})
    Counter({('a',): 7})
    """
    found: Counter[tuple[str, ...]] = Counter()
    for config, slots in slots_of.items():
        members = up & set(config.members)
        if not is_quorum(members, config):
            continue
        groups: defaultdict[str, set[NodeId]] = defaultdict(set)
        for node in members:
            if node in group_of:
                groups[group_of[node]].add(node)
        enough = [name for name in groups if is_quorum(members - groups[name], config)]
        for name in groups.keys() - enough:
            found[name,] += slots
        for first, second in combinations(sorted(enough), 2):
            if not is_quorum(members - groups[first] - groups[second], config):
                found[first, second] += slots
    return found


def awaited_nodes(
    config: SlotConfig,
    wanted: tuple[NodeId, ...],
    reachable: AbstractSet[NodeId],
    full: AbstractSet[NodeId] = frozenset(),
) -> set[NodeId]:
    """Return the nodes that keep a slot from serving, or from moving to its ``wanted`` owners.

    If the slot has no quorum, these are its unreachable members. Otherwise they are the nodes in
    ``wanted`` that are not members yet, and are unreachable or have a full disk (``full``).

    In the examples, a slot moves from nodes 1, 2, 3 to nodes 1, 2, 4. If nodes 1 and 2 are
    reachable, the move waits for node 4. If only node 1 is reachable, the slot has no quorum:

    >>> from kvstore.cluster.replication.slot_config import SlotConfig
    >>> awaited_nodes(SlotConfig(((1, 2, 3),)), (1, 2, 4), {1, 2})
    {4}
    >>> awaited_nodes(SlotConfig(((1, 2, 3),)), (1, 2, 4), {1})
    {2, 3}
    """
    members = set(config.members)
    if not is_quorum(members & reachable, config):
        return members - reachable
    return {node for node in wanted if node not in members and node not in reachable - full}
