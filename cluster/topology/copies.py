"""How many copies a cluster keeps when it began with fewer than three machines (rule 17).

A new cluster has at most as many copies as founders. The join of its third machine raises them to
three, or to the lower number that the operator has chosen, if every disk has room for its share.
Nothing else changes the number without a command: not a second machine, so that a join and a leave
can move a single node, not a replacement, and not an upgrade.

The operator's choice is a record of its own in the system slot, because release 0.12 refuses a
topology with an unknown field. Choosing three has the same effect as not choosing.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping
from itertools import chain
from typing import Final, NamedTuple

import msgspec

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.limits import REPLICAS_DEFAULT
from kvstore.cluster.topology.changes import Replicate, apply_change
from kvstore.cluster.topology.document import LEAVING, Topology
from kvstore.cluster.topology.owners import owners_of

MARGIN: Final = 1.25
"""A disk must hold its share times this. Filled to the reserve, it would refuse all writes."""


class DiskUse(NamedTuple):
    """What one node stores, and how much more its disk can take."""

    disk: int
    """Equal for nodes that share a file system; 0 if unknown."""
    slots: int
    used_bytes: int
    room_bytes: int


def founders_choice(founding: Topology, topology: Topology, setting: int) -> int:
    """Return the number of copies that the operator wants, as far as a founder can tell.

    Args:
        founding: The document with which the cluster was founded.
        topology: The current document.
        setting: The founder's ``--copies``.
    """
    founders = len(founding.nodes)
    if topology.replicas != min(REPLICAS_DEFAULT, founders):  # not what the default has given it
        return topology.replicas
    return setting if topology.replicas == min(setting, founders) else REPLICAS_DEFAULT


def reaches_three_machines(before: Topology, after: Topology) -> bool:
    """Return whether a change gives a cluster with fewer than three copies its third machine."""
    machines_before, machines_after = (
        len({node.machine for node in topology.nodes if node.state != LEAVING})
        for topology in (before, after)
    )
    return max(after.replicas, machines_before) < REPLICAS_DEFAULT <= machines_after


def with_more_copies(joined: Topology, wanted: int) -> Topology:
    """Return the topology with ``wanted`` copies, but at most three, in the same epoch."""
    active = sum(node.is_active for node in joined.nodes)
    copies = min(wanted, REPLICAS_DEFAULT, active)
    if copies <= joined.replicas:
        return joined
    return msgspec.structs.replace(apply_change(joined, Replicate(copies)), epoch=joined.epoch)


def lacking_room(topology: Topology, uses: Mapping[NodeId, DiskUse]) -> list[NodeId]:
    """Return the nodes whose disks cannot hold the slots that ``topology`` assigns to them.

    All slots are assumed to have the mean size. ``uses`` has an entry for every node.
    """
    held = sum(use.slots for use in uses.values())
    slot_bytes = sum(use.used_bytes for use in uses.values()) / max(held, 1)
    owned = Counter(chain.from_iterable(owners_of(topology)))
    disks: defaultdict[int, list[NodeId]] = defaultdict(list)
    for node, use in uses.items():
        disks[use.disk or node].append(node)
    lacking = []
    for nodes in disks.values():
        needed_bytes = MARGIN * slot_bytes * sum(owned[node] for node in nodes)
        used_bytes = sum(uses[node].used_bytes for node in nodes)
        if needed_bytes > used_bytes + min(uses[node].room_bytes for node in nodes):
            lacking += nodes
    return lacking
