"""Counts the slots of a cluster by their members, to say which nodes must not stop.

Only a slot's primary knows its members for certain, so each node reports the slots that it leads,
grouped by their members. A slot can be served while one of its members reaches a majority of each
of its member sets (rule 9 of `protocol.md`). It has two member sets while its members change. A
member whose copy is behind (`status.lag`) cannot take the place of one that stops.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.replication.losses import losses
from kvstore.cluster.replication.quorum import is_quorum
from kvstore.cluster.replication.slot_config import SlotConfig
from kvstore.node.status.placement_records import ConfigStatus


class Census(NamedTuple):
    """A summary of the cluster for computing which node failures would make slots unavailable.

    It records which nodes replicate the slots, and which of the running nodes reach each other.
    """

    slots: Mapping[frozenset[NodeId], Counter[SlotConfig]]
    """The number of slots of each config, by the members that are behind in these slots."""
    reached: Mapping[NodeId, Collection[NodeId]]
    """For each node that is up and has free disk space: the nodes that it reaches, including
    itself."""

    def lost_without(self, nodes: Collection[NodeId]) -> int:
        """Count the slots that have a quorum now and lose it when these nodes stop."""
        stopping = self.reached.keys() & nodes
        lost = 0
        for behind, slots_of in self.slots.items():
            unusable = behind | stopping
            left = {
                node: {*reached} - unusable
                for node, reached in self.reached.items()
                if node not in unusable
            }
            lost += sum(
                slots
                for config, slots in slots_of.items()
                if not stopping.isdisjoint(config.members)
                and can_be_served(config, self.reached)
                and not can_be_served(config, left)
            )
        return lost

    def losses(self, group_of: Mapping[NodeId, str]) -> Counter[tuple[str, ...]]:
        """Count the slots that would lose their quorum if one or two failure domains went down.

        ``group_of`` maps each node to its failure domain, such as its zone. The result is keyed by
        one domain or by a pair. A pair's count leaves out the slots that either domain's failure
        alone would stop.
        """
        lost: Counter[tuple[str, ...]] = Counter()
        for behind, slots_of in self.slots.items():
            lost += losses(slots_of, self.reached.keys() - behind, group_of)
        return lost

    def dependent_on_one(self, group_of: Mapping[NodeId, str]) -> int:
        """Count the slots for which a node group (such as a machine) is a single point of failure.

        A slot counts if there is any group whose failure alone would leave it without a quorum,
        even with all other nodes running. ``group_of`` maps each node to the name of its group.
        """
        return sum(
            slots
            for slots_of in self.slots.values()
            for config, slots in slots_of.items()
            if any(len(groups) == 1 for groups in losses({config: 1}, {*config.members}, group_of))
        )

    def worst_pairs(self, group_of: Mapping[NodeId, str]) -> list[tuple[str, int]]:
        """List the pairs of node groups (such as zones) whose joint failure would stop some slots.

        Each entry is a name such as "a+b", and the number of slots that survive the failure of
        either group but not of both. The highest number comes first. ``group_of`` maps each node to
        the name of its group.
        """
        lost = self.losses(group_of)
        return [("+".join(each), slots) for each, slots in lost.most_common() if len(each) == 2]


def take_census(
    configs: Iterable[ConfigStatus],
    up: Collection[NodeId],
    unlinked: Mapping[NodeId, Collection[NodeId]],
    stopping: Collection[NodeId] = (),
) -> Census:
    """Combine the nodes' status reports into a `Census`, which predicts the effect of failures.

    Args:
        configs: The replica sets that the primaries report, each with its number of slots.
        up: The nodes that answer and have room on their disks.
        unlinked: For each node, the peers that it cannot reach. Two nodes count as connected only
            if neither lists the other.
        stopping: The nodes that are about to stop. They count as behind in every slot: they still
            serve, but cannot take the place of another node.
    """
    slots: defaultdict[frozenset[NodeId], Counter[SlotConfig]] = defaultdict(Counter)
    for group in configs:
        config = SlotConfig(tuple(map(tuple, group.sets)), tuple(group.learners))
        slots[frozenset(group.behind).union(stopping)][config] += group.slots
    return Census(slots, connected_nodes(up, unlinked))


def connected_nodes(
    up: Collection[NodeId], unlinked: Mapping[NodeId, Collection[NodeId]]
) -> dict[NodeId, set[NodeId]]:
    """Map each node in ``up`` to those that it is connected to in both directions, and itself."""
    reached = {node: set(up) for node in up}
    for one, others in unlinked.items():
        for other in others:
            if one in reached and other in reached:
                reached[one].discard(other)
                reached[other].discard(one)
    return reached


def can_be_served(config: SlotConfig, reached: Mapping[NodeId, Collection[NodeId]]) -> bool:
    """Return whether one of a slot's replicas is up and reaches a quorum, so that it can lead.

    ``reached`` maps each node that is up to the nodes that it reaches.
    """
    return any(node in reached and is_quorum(reached[node], config) for node in config.members)
