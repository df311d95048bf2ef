"""The faulty minority of the liveness phase: its faults, and what they excuse.

Only a killed node closes its connections. A frozen one still accepts them, and a lost machine or a
cut drops all packets. A cut may have one direction only, and may spare the clients or some nodes.
The other nodes reach each other and all clients.
"""

from itertools import combinations
from typing import TYPE_CHECKING

from kvstore.cluster.replication.quorum import is_quorum
from kvstore.cluster.replication.slot_config import SlotConfig
from kvstore.cluster.topology.system_slot import owners
from tests.simulation.search.plan import rng_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tests.simulation.runtime.machines import Machine
    from tests.simulation.search.plan import LastingFault
    from tests.simulation.search.world import World


class Minority:
    """Makes fewer than half of the nodes faulty, until `repair`."""

    def __init__(self, world: World, faults: tuple[LastingFault, ...]) -> None:
        self._world = world
        self._planned = faults
        self._rng = rng_of(world.seed, "minority")
        self.faults: dict[Machine, LastingFault] = {}
        self.failed_at: float | None = None
        self.without_quorum: set[int] = set()
        """Slots whose healthy members were no quorum at some time."""

    def __str__(self) -> str:
        faults = (f"{m.host} {fault.kind} ({fault.ways})" for m, fault in self.faults.items())
        return ", ".join(faults) or "no fault yet"

    def fail(self, preferred: Iterable[Machine] = ()) -> None:
        """Inject the faults, the first one into a ``preferred`` machine. Only one call counts."""
        if self.failed_at is not None:
            return
        world = self._world
        self.failed_at = world.universe.now
        members = [machine for machine, _ in world.nodes()]
        self._rng.shuffle(members)
        members.sort(key=set(preferred).__contains__, reverse=True)
        minority = members[: (len(members) - 1) // 2]
        self.faults = dict(zip(minority, self._planned, strict=False))
        self.look()
        for machine, fault in self.faults.items():
            world.universe.note("lasting fault", machine.host, *fault)
            self._inject(machine, fault, [other.host for other in members if other is not machine])

    def _inject(self, machine: Machine, fault: LastingFault, nodes: list[str]) -> None:
        clients = self._world.client_hosts
        assert machine.process is not None
        match fault.kind:
            case "kill":
                machine.crash(silently=False)
                machine.stays_down = True
            case "lose":
                machine.crash(silently=True)
                machine.stays_down = True
                self._cut(machine, nodes + clients, "both")
            case "freeze":
                machine.process.pause()
                machine.process.stays_paused = True
            case "cut from all":
                self._cut(machine, nodes + clients, fault.ways)
            case "cut from nodes":
                self._cut(machine, nodes, fault.ways)
            case "cut from some nodes":
                some = self._rng.sample(nodes, self._rng.randrange(1, len(nodes)))
                self._cut(machine, some, fault.ways)
            case "cut from clients":
                self._cut(machine, clients, fault.ways)
            case _:
                raise AssertionError(fault.kind)

    def _cut(self, machine: Machine, hosts: list[str], ways: str) -> None:
        self._world.universe.note("cut", machine.host, "from", *hosts)
        if ways != "out":
            self._world.network.cut_lastingly((host, machine.host) for host in hosts)
        if ways != "in":
            self._world.network.cut_lastingly((machine.host, host) for host in hosts)

    def repair(self) -> None:
        """Mend the network, and allow the nodes to be started and resumed."""
        self._world.network.end_lasting_cuts()
        for machine in self.faults:
            machine.stays_down = False
            if machine.process is not None:
                machine.process.stays_paused = False

    def look(self) -> None:
        """Note the slots that need a faulty node, with their present or their wanted members."""
        world = self._world
        healthy = {machine.id for machine in world.machines if machine not in self.faults}
        topology = max((node.topology for _, node in world.nodes()), key=lambda one: one.epoch)
        wanted = owners(topology)
        for number, held in enumerate(world.invariants.replicas()[: world.invariants.slot_count]):
            configs = [SlotConfig((wanted[number],)), *(slot.config for _, slot in held)]
            if not all(is_quorum(healthy, config) for config in configs):
                self.without_quorum.add(number)

    def blocks_scans(self, slots: Iterable[int]) -> bool:
        """Whether one of these slots has a key that a home without a quorum has locked (R23)."""
        tables = [node.table.reads.ctx.locks for _, node in self._world.nodes()]
        return any(
            held.intent.id.home in self.without_quorum
            for number in slots
            for locks in tables
            if number in locks
            for held in locks[number].exclusive.values()
        )

    def separates_primaries(self, slots: Iterable[int]) -> bool:
        """Whether a partial cut lies between the primaries of two of these slots.

        Both keep their slots, and a transaction across them is refused (rule 22, and the caveats).
        """
        replicas = self._world.invariants.replicas()
        primaries = []
        for number in slots:
            serving = {slot.serving.ballot: m for m, slot in replicas[number] if slot.serving}
            if serving:
                primaries.append(serving[max(serving)])
        partly_cut = {m for m, fault in self.faults.items() if fault.kind == "cut from some nodes"}
        return any(
            self._world.network.has_lasting_cut(one.host, other.host)
            for one, other in combinations(primaries, 2)
            if one in partly_cut or other in partly_cut
        )
