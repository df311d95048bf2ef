"""Check that `can-stop` never relies on a copy that lacks old writes.

The product judges by the acknowledgements that a primary has received. This check looks at the
copies themselves, and compares them with what it saw committed some seconds ago.
"""

from collections import Counter, defaultdict, deque
from typing import TYPE_CHECKING

from kvstore.cluster.replication.quorum import is_quorum
from kvstore.node.status.census import take_census
from kvstore.node.status.lag import LAG_MS_MAX
from tests.simulation.runtime.process_loop import Violation

if TYPE_CHECKING:
    from kvstore.cluster.ballot import NodeId
    from kvstore.cluster.replication.slot import Primary, Slot
    from tests.simulation.runtime.machines import Machine
    from tests.simulation.search.world import World

OLD_S = LAG_MS_MAX / 1_000 + 0.01


class SpareNodes:
    """Checks what the primaries of one simulated cluster report for `can-stop`."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._seen: defaultdict[Primary, deque[tuple[float, int]]] = defaultdict(deque)
        """For each primary, times and its committed sequence at these times."""

    def look(self, machine: Machine) -> None:
        """Raise `Violation` if this node reports too few of its slots as needing a node."""
        node = machine.node
        assert node is not None
        needed: Counter[NodeId] = Counter()
        for slot in node.table.slots:
            if slot is None or slot.serving is None:
                continue
            behind = self._behind(slot, self._committed_earlier(slot.serving))
            if behind and node.table.leader_of(slot.number) == machine.id:
                members = set(slot.config.members)
                needed.update(
                    n for n in members if not is_quorum(members - behind - {n}, slot.config)
                )
        if not needed or node.roster.not_serving() is not None:
            return
        configs = node.operator.quorums().configs
        everyone = {member for config in configs for members in config.sets for member in members}
        census = take_census(configs, everyone, {})
        for member, slots in needed.items():
            if (reported := census.lost_without({member})) < slots:
                raise Violation(
                    f"can-stop: {slots} slots of {machine.host} need node {member} because another "
                    f"copy is behind, but it reports {reported}"
                )

    def _committed_earlier(self, primary: Primary) -> int:
        now, seen = self._world.universe.now, self._seen[primary]
        seen.append((now, primary.committed))
        while len(seen) > 1 and seen[1][0] < now - OLD_S:
            seen.popleft()
        return seen[0][1] if seen[0][0] < now - OLD_S else 0

    def _behind(self, slot: Slot, sequence: int) -> set[NodeId]:
        return {
            machine.id
            for machine, node in self._world.nodes()
            if machine.id in slot.config.members
            and not machine.disk.is_old_copy
            and (copy := node.table.slots[slot.number]) is not None
            and copy.holds_state
            and copy.sequence < sequence
        }
