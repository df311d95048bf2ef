"""The rule for the copies of one slot: as many zones as possible, then as many machines.

Zones, and the machines in them, form a tree of *groups* of nodes. Each group has a minimum and a
maximum number of copies of every slot. With three copies and three machines, each machine holds
exactly one; with two machines, one or two. If one of two zones must hold two copies, and only one
of them has two machines, then that zone holds two copies of every slot.

The sets of nodes within these bounds are the bases of a matroid (Frank and Tardos, 1988), so
`placement.assign` can choose owners greedily. That needs a tree: a machine whose nodes are in
several zones counts as one machine in each of them.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

from kvstore.cluster.placement.ring import Seat


class PlacedNode(Protocol):
    """The attributes of a node that placement uses."""

    @property
    def seat(self) -> Seat:
        """The node's number in slot placement, which determines its points on the hash ring."""

    @property
    def zone(self) -> str:
        """The name of the node's failure zone, or an empty string if it has no zone."""

    @property
    def machine(self) -> str:
        """The machine that the node runs on."""

    @property
    def weight(self) -> float:
        """The node's share of the load, relative to the other nodes."""


@dataclass(frozen=True, eq=False, slots=True)
class Group:
    """A group of nodes (the cluster, a zone or a machine) and its limits for slot placement.

    The group holds between ``least`` and ``most`` copies of each slot. ``parts`` are its subgroups,
    which have limits of their own. If ``parts`` is empty, the copies may be on any of its nodes.
    """

    nodes: Sequence[PlacedNode]
    least: int
    most: int
    parts: Sequence[Group] = ()


class Spread:
    """Decides which nodes may own a slot together, given their zones and machines."""

    def __init__(self, nodes: Sequence[PlacedNode], copies: int) -> None:
        assert 0 < copies <= len(nodes)
        self.cluster = Group(nodes, copies, copies, _zones(nodes, copies))
        self._groups_of = dict(_paths(self.cluster))
        self._reserved = {
            group: sum(part.least for part in group.parts)
            for group in {group for path in self._groups_of.values() for group in path}
        }
        first, *others = self.cluster.parts
        self.allows_all = not others and not first.parts
        """Whether every combination of nodes may own a slot together."""

    def allows(self, seats: Iterable[Seat]) -> bool:
        """Whether one slot may have copies on all these nodes, given the zone and machine limits.

        ``seats`` identifies the nodes by number (`PlacedNode.seat`), without duplicates. It can be
        a partial choice, with fewer nodes than the slot needs.
        """
        counts: dict[Group, int] = {}
        for seat in seats:
            for group in self._groups_of[seat]:
                count = (counts.get(group) or self._reserved[group]) + 1
                counts[group] = count
                if count > group.most:
                    return False
                if count <= group.least:  # the enclosing group has reserved this copy
                    break
        return True


def _zones(nodes: Sequence[PlacedNode], copies: int) -> list[Group]:
    """Return a `Group` for each zone, with the fewest and most copies of a slot that it may hold.

    The limits spread the slot's ``copies`` as evenly as possible over the zones. Where zones must
    get unequal numbers, the extra copies go to the zones that can best keep them on separate
    machines.
    """
    zones = _split(nodes, lambda node: node.zone)
    machines = [_split(zone, lambda node: node.machine) for zone in zones]
    # Each zone gets `base` copies, at most one per node. The `extra` copies go to different zones.
    base = _base(zones, copies)
    extra = copies - sum(min(base, len(zone)) for zone in zones)
    # For each zone that can take an extra copy: the copies already on the machine that gets it.
    crowding = {
        index: _base(machines[index], base + 1)
        for index, zone in enumerate(zones)
        if len(zone) > base
    }
    # The extra copies go to the least crowded zones. A zone below this cutoff must take one. Zones
    # exactly at the cutoff are equally good, so each of them may take one but does not have to.
    crowding_max = sorted(crowding.values())[extra - 1]
    groups = []
    for index, zone in enumerate(zones):
        least = min(base, len(zone))
        most = least
        if index in crowding:
            if crowding[index] < crowding_max:
                least += 1
            if crowding[index] <= crowding_max:
                most += 1
        groups.append(Group(zone, least, most, _machines(machines[index], most)))
    return groups


def _machines(machines: Sequence[Sequence[PlacedNode]], copies: int) -> list[Group]:
    """Return a `Group` per machine, with the minimum and maximum copies of a slot it may hold.

    The result is empty if the zone has only one machine, or each machine has only one node, because
    no limits per machine are needed then.

    Args:
        machines: For each machine of one zone, the nodes that run on it.
        copies: The maximum number of copies of a slot in that zone.
    """
    if len(machines) == 1 or all(len(machine) == 1 for machine in machines):
        return []
    base = _base(machines, copies)
    return [Group(nodes, min(base, len(nodes)), min(base + 1, len(nodes))) for nodes in machines]


def _base(groups: Sequence[Sequence[PlacedNode]], copies: int) -> int:
    """Return n such that an even spread of a slot's ``copies`` gives each group n or n + 1.

    The groups are zones or machines. A small group may get fewer, because a node holds at most one
    copy. At least one group gets n + 1, so for 6 copies in three large groups, n is 1.
    """
    base = 0
    while sum(min(base + 1, len(group)) for group in groups) < copies:
        base += 1
    return base


def _split(nodes: Sequence[PlacedNode], key: Callable[[PlacedNode], str]) -> list[list[PlacedNode]]:
    groups: defaultdict[str, list[PlacedNode]] = defaultdict(list)
    for node in nodes:
        groups[key(node)].append(node)
    return list(groups.values())


def _paths(group: Group, *enclosing: Group) -> Iterator[tuple[Seat, tuple[Group, ...]]]:
    """Yield each node of ``group`` with all groups that contain it, innermost first.

    The groups are the node's machine (if it has a `Group`), its zone and the cluster. ``enclosing``
    are the groups that contain ``group``.
    """
    for part in group.parts:
        yield from _paths(part, group, *enclosing)
    if not group.parts:
        yield from ((node.seat, (group, *enclosing)) for node in group.nodes)
