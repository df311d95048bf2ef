"""Log how the replicas of a simulated cluster change, for the reader of a failed run.

It looks at the nodes after every step and changes nothing, so a run with this log is the same run.
"""

from typing import TYPE_CHECKING, Any

from kvstore.cluster.replication.slot import Candidate, Primary

if TYPE_CHECKING:
    from kvstore.cluster.replication.slot import Slot
    from tests.simulation.runtime.machines import Machine
    from tests.simulation.search.world import World


class StateLog:
    """Adds a line to the log whenever a replica has changed."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._seen: dict[tuple[str, int], tuple[object, ...]] = {}

    def look(self) -> None:
        """Compare the replicas after a step."""
        for machine, node in self._world.nodes():
            for slot in node.table.slots:
                if slot is not None:
                    self._compare(machine, slot)

    def _compare(self, machine: Machine, slot: Slot) -> None:
        key = (machine.host, slot.number)
        now = (_role(slot), slot.established, slot.sequence, slot.config, slot.damaged)
        before = self._seen.get(key)
        if now == before:
            return
        self._seen[key] = now
        words = [f"{machine.host} slot {slot.number}:"]
        if before is None or now[0] != before[0]:
            words.append(f"{now[0]},")
        words.append(f"at {self._ballot(slot.established)}.{slot.sequence}")
        if before is None or slot.config != before[3]:
            sets = " and ".join(self._names(members) for members in slot.config.sets)
            words.append(f"of {sets or 'nobody'}")
            words += [f"learning: {self._names(slot.config.learners)}"] * bool(slot.config.learners)
        words += ["damaged"] * slot.damaged
        self._world.universe.tell(" ".join(words))

    def _ballot(self, ballot: Any) -> str:
        return f"{ballot.round}.{self._names((ballot.node,))}"

    def _names(self, ids: tuple[int, ...]) -> str:
        hosts = {machine.id: machine.host for machine in self._world.machines}
        return "+".join(hosts.get(member, str(member)) for member in ids)


def _role(slot: Slot) -> str:
    match slot.role:
        case Primary():
            return "leads"
        case Candidate(asking=True):
            return "asks whether it could lead"
        case Candidate():
            return "wants to lead"
        case None:
            return "follows" if slot.holds_state else "holds nothing"
