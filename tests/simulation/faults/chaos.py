"""The faults of a simulated cluster, and the commands of its operator.

Each fault has its own generator, so that leaving one out changes nothing about the others
(`tests.simulation.search.plan`). One disk at a time is lost or damaged, and the next one only when
everything has three undamaged copies again, because no store can survive the loss of a majority.
"""

from functools import partial
from typing import TYPE_CHECKING

import msgspec

from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.replication.slot import Primary
from kvstore.cluster.topology.changes import Leave, Pace, Replicate, Weigh
from kvstore.cluster.topology.document import TopologyError
from kvstore.cluster.topology.starts import Start, is_old_copy
from kvstore.errors import KVError
from kvstore.storage import keyspace
from kvstore.storage.engine import Table
from tests.simulation.runtime.disk import RESERVE_BYTES, ROOM_BYTES
from tests.simulation.search.plan import DISK_FAULTS, rng_of

if TYPE_CHECKING:
    from random import Random

    from kvstore.cluster.topology.changes import TopologyChange
    from tests.simulation.runtime.machines import Machine
    from tests.simulation.search.plan import Fault
    from tests.simulation.search.world import World

LOSSES = frozenset(("wipe", "syncfail", "rot", "oldcopy", "snapshot"))
CHANGE_TIMEOUT_MS = 5_000
_OWN_STARTS = msgspec.msgpack.Decoder(tuple[Start, ...])
_OTHERS_STARTS = msgspec.msgpack.Decoder(dict[int, Start])
SNAPSHOT_S = 4.0
"""Age of a snapshot of running machines when the failures begin: by then the others know of later
writes."""
LOOK_S = 0.005
"""How often a fault that waits for clients looks for them."""
SLOW_SYNC_S = 0.2
"""Time in which a client notices a broken connection and repeats its request."""
COPIES_MIN = 3
"""Members that a slot needs to survive the loss of a disk."""


class Chaos:
    """Injects the faults of a plan."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.losses = 0
        """Number of disks that were lost or damaged."""
        self.count = 0
        self._has_ended = False
        """Whether the cluster heals: faults that were planned for later no longer happen."""

    def execute(self, fault: Fault) -> None:
        """Inject a fault, now or at its step."""
        if fault.step:
            self._world.steps.wait_for(fault.step, partial(self._inject, fault))
        else:
            self._inject(fault, self._world.machines)

    def _inject(self, fault: Fault, victims: list[Machine]) -> None:
        """Let a fault hit one of these machines; skip it if it makes no sense at present."""
        world = self._world
        rng = rng_of(world.seed, "fault", fault.number)
        kind = fault.kind
        if self._has_ended or (kind in LOSSES and not world.invariants.may_lose_a_disk(COPIES_MIN)):
            return
        machines = [m for m in world.machines if not m.out]
        machine = rng.choice([m for m in victims if not m.out] or machines)
        world.universe.note("fault", kind, machine.host)
        self.count += 1
        if kind == "backup":
            world.steps.delay_finishes(world.plan.delay_seconds * rng.uniform(0, 40))
            world.backups.take(rng.choice(machines))
        elif kind == "renew":
            _renew_ballots(machine)
        elif kind == "erase":
            _erase(machine, rng)
        elif kind == "rot" and fault.step:  # only a new primary reads these records
            self.losses += machine.disk.rot(rng, Table.CONTENT)
            _renew_ballots(machine)
        elif kind in DISK_FAULTS or kind == "writefail":
            self._disk(kind, machine, rng)
        elif kind in ("join", "leave", "weigh", "replicate", "pace"):
            self._operate(kind, machine, rng)
        elif kind == "oldcopy":
            self._old_copy(rng)
        elif kind == "snapshot":
            for each in machines:
                each.disk.take_copy()
            world.universe.at(world.universe.now + SNAPSHOT_S, partial(self._old_copy, rng))
        elif kind in ("cut", "bridge", "break", "slow", "duel", "doubt", "deafnode", "deafclient"):
            self._network(kind, machine, rng)
        else:
            self._process(kind, machine, rng)

    def _process(self, kind: str, machine: Machine, rng: Random) -> None:
        universe = self._world.universe
        match kind:
            case "kill" | "power":
                if machine.running:
                    machine.crash(silently=kind == "power")
                    self._world.start_later(machine, rng.expovariate(1.0))
            case "blackout":
                for each in self._world.machines:
                    if each.running:
                        each.crash(silently=True)
                        self._world.start_later(each, rng.expovariate(2.0))
            case "pause":
                process = machine.process
                if process is not None:
                    process.pause()
                    universe.at(universe.now + rng.choice((0.1, 0.7, 3.0)), process.resume)
            case "stop":
                machine.stop()
            case "leap":  # always the same machine, so that only one clock is wrong
                world = self._world
                wrong = world.machines[world.seed % world.plan.nodes]
                wrong.clock.skew_ms = 1_000 * rng.choice(world.plan.leaps_s)
            case "jump":
                half = 500 * self._world.plan.skew_seconds
                machine.clock.skew_ms = int(rng.uniform(-half, half))
            case _:
                raise AssertionError(kind)

    def _network(self, kind: str, machine: Machine, rng: Random) -> None:
        world, network = self._world, self._world.network
        universe = world.universe
        heal_at = universe.now + rng.choice((0.3, 1.5, 4.0))
        match kind:
            case "cut":
                others = [m.host for m in world.machines if m is not machine]
                if rng.random() < 0.3:
                    others += [caller.host for caller in world.callers]
                ways = rng.choice(("in", "out", "both"))
                if ways != "out":
                    network.cut([(other, machine.host) for other in others])
                if ways != "in":
                    network.cut([(machine.host, other) for other in others])
                universe.at(heal_at, network.heal)
            case "bridge":
                left, right = rng.sample([m.host for m in world.machines], 2)
                network.cut([(left, right), (right, left)])
                universe.at(heal_at, network.heal)
            case "slow":
                network.slow[machine.host] = rng.choice((10.0, 100.0))
                universe.at(heal_at, network.heal)
            case "duel":
                self._duel(rng, heal_at)
            case "doubt":
                self._doubt(rng, heal_at)
            case "deafnode" | "deafclient":
                self._lose_answers(kind, rng)
            case "break":
                network.break_some(rng.choice((0.1, 0.5, 1.0)))
            case _:
                raise AssertionError(kind)

    def _duel(self, rng: Random, heal_at: float) -> None:
        """Cut the link between a slot's primary and another member; all others reach both."""
        world, network = self._world, self._world.network
        primary, others = self._some_members(rng)
        if primary is None or not others:
            return
        rival = rng.choice(others)
        network.cut([(primary.host, rival.host), (rival.host, primary.host)])
        network.part(primary.host, rival.host)
        universe, process = world.universe, rival.process
        if rng.random() < 0.5:
            network.slow[rival.host] = 10.0
        if process is not None and rng.random() < 0.7:  # while it takes over, at any step
            at = universe.now + 10.0 ** rng.uniform(-3.3, -0.5)
            universe.at(at, process.pause)
            universe.at(at + rng.choice((0.1, 0.5)), process.resume)
        universe.at(heal_at, network.heal)

    def _doubt(self, rng: Random, heal_at: float) -> None:
        """Cut a primary off from the next member, which takes over slowly while the primary goes
        on.

        The links of the other members to the primary break for a moment. A member that is asked in
        that time agrees, and promises when it can hear the primary again.
        """
        network, universe = self._world.network, self._world.universe
        primary, others = self._some_members(rng, written=True)
        if primary is None or len(others) < 2:
            return
        rival, *witnesses = others
        network.cut([(primary.host, rival.host), (rival.host, primary.host)])
        network.part(primary.host, rival.host)
        seconds = rng.choice((0.05, 0.2))
        network.slow[rival.host] = seconds / network.delay_seconds
        for witness in witnesses:
            part = partial(network.part, witness.host, primary.host)
            universe.at(universe.now + seconds * rng.uniform(1.0, 3.0), part)
        universe.at(heal_at, network.heal)

    def _lose_answers(self, kind: str, rng: Random) -> None:
        """Break connections to a primary while it carries out what arrived over them.

        Either another node hears nothing from the primary, which hears that node. Or a client has
        to repeat a write that still waits for slow disks.
        """
        world, network, universe = self._world, self._world.network, self._world.universe
        write = world.history.newest_write
        if self._has_ended:
            return
        if write is None:
            later = partial(self._lose_answers, kind, rng)
            universe.at(universe.now + LOOK_S, later)
            return
        primary, others = self._some_members(rng, key=write.key)
        if primary is None or not others:
            return
        if kind == "deafnode":
            deaf, slow = others[-1].host, []  # the first one would take the slots over
            network.cut([(primary.host, deaf)])
        else:
            deaf, slow = write.client.partition(".")[0], others
        for machine in slow:
            machine.disk.slow_factor = SLOW_SYNC_S / machine.disk.sync_seconds

        def break_off() -> None:
            if not self._has_ended:
                network.part(deaf, primary.host)
                network.heal()

        def recover() -> None:
            for machine in slow:
                machine.disk.slow_factor = 1.0

        universe.at(universe.now + rng.choice((0.01, 0.03)), break_off)
        universe.at(universe.now + SLOW_SYNC_S, recover)

    def _old_copy(self, rng: Random) -> None:
        """Put a disk back to an old copy when only one other disk has the newest writes.

        The copy is from before the present start, or from a snapshot while the node ran.
        A slot's primary and the victim go on without the third member. Then the victim goes back
        to the copy, the primary is down for a while, and the third member is there again.
        """
        world, network = self._world, self._world.network
        primary, others = self._some_members(rng, written=True)
        if primary is None or len(others) < 2 or self._has_ended:
            return
        victim, third = others[:2]
        hosts = [machine.host for machine in world.machines if machine is not third]
        network.cut([(third.host, host) for host in hosts])
        network.cut([(host, third.host) for host in hosts])
        for host in hosts:
            network.part(third.host, host)

        def put_back() -> None:
            network.heal()
            if (
                self._has_ended
                or not self._is_remembered(victim)
                or not world.invariants.may_lose_a_disk(COPIES_MIN - 1)
            ):
                return
            self.losses += 1
            world.universe.note("old copy", victim.host)
            for machine in (victim, primary):
                machine.crash(silently=False)
            victim.disk.put_copy_back()
            world.start_later(victim, 0.01)
            world.start_later(primary, rng.choice((0.5, 2.0, 5.0)))

        world.universe.at(world.universe.now + rng.choice((1.0, 2.0)), put_back)

    def _is_remembered(self, machine: Machine) -> bool:
        """Whether every other disk durably remembers a later state than that of the copy."""
        if machine.node is None or machine.disk.copy is None or machine.disk.lost:
            return False
        row = machine.disk.copy.get(Table.META, keyspace.STARTS)
        starts = _OWN_STARTS.decode(row) if row is not None else ()
        for other in self._world.machines:
            if other is machine or other.out:
                continue
            engine = other.disk.engine
            row = engine.get(Table.META, keyspace.OTHERS_STARTS)
            known = _OTHERS_STARTS.decode(row) if row is not None else {}
            if machine.id not in known or not is_old_copy(starts, known[machine.id]):
                return False
            if engine.written != engine.synced:
                return False
        return True

    def _some_members(
        self, rng: Random, *, written: bool = False, key: str = ""
    ) -> tuple[Machine | None, list[Machine]]:
        """Choose a slot's primary and its other members by preference.

        ``written``: of a slot with keys. ``key``: of the slot of this key.
        """
        world, slot_count = self._world, self._world.invariants.slot_count
        replicas = world.invariants.replicas()[: slot_count if written else None]
        if key:
            replicas = [replicas[slot_of(key.encode(), slot_count)]]
        by_id = {machine.id: machine for machine in world.machines}
        led = [
            (machine, slot)
            for held in replicas
            for machine, slot in held
            if isinstance(slot.role, Primary) and (slot.sequence or not written)
        ]
        if not led:
            return None, []
        primary, slot = rng.choice(led)
        return primary, [by_id[n] for n in slot.config.members if n in by_id and n != primary.id]

    def _disk(self, kind: str, machine: Machine, rng: Random) -> None:
        universe, disk = self._world.universe, machine.disk
        later = universe.now + rng.choice((0.5, 2.0, 5.0))
        match kind:
            case "wipe":
                self.losses += 1
                machine.crash(silently=rng.random() < 0.5)
                disk.lost = True
                self._world.start_later(machine, rng.expovariate(1.0))
            case "syncfail":
                self.losses += 1
                disk.fail_next_sync = True
            case "writefail":
                disk.fail_next_write = True
            case "rot":
                self.losses += disk.rot(rng)
            case "full":
                disk.free_bytes = rng.choice((RESERVE_BYTES - 1, RESERVE_BYTES // 4, 0))

                def room() -> None:
                    disk.free_bytes = ROOM_BYTES

                universe.at(later, room)
            case "slowdisk":
                disk.slow_factor = rng.choice((10.0, 100.0))

                def recovered() -> None:
                    disk.slow_factor = 1.0

                universe.at(later, recovered)
            case _:
                raise AssertionError(kind)

    def _operate(self, kind: str, machine: Machine, rng: Random) -> None:
        world = self._world
        match kind:
            case "join":
                outside = [m for m in world.machines if m.out]
                if outside:
                    world.let_join(rng.choice(outside))
            case "leave":
                # A machine that is left alone has to trust its clock, so a right one stays (R50).
                right = world.machines[(world.seed + 1) % world.plan.nodes]
                if not world.plan.leaps_s or machine is not right:
                    self.ask(Leave(machine.host), rng)
            case "weigh":
                self.ask(Weigh(machine.host, rng.choice((0.1, 0.5, 1.0, 3.0))), rng)
            case "replicate":
                kinds = {fault.kind for fault in world.plan.faults}
                fewer = (1, 2) if kinds.isdisjoint(LOSSES) else ()
                self.ask(Replicate(rng.choice((3, 3, 4, 5, *fewer))), rng)
            case "pace":
                paused, rate = rng.random() < 0.3, rng.choice((0, 65_536))
                self.ask(Pace(paused, rate), rng)
            case _:
                raise AssertionError(kind)

    def ask(self, change: TopologyChange, rng: Random) -> None:
        """Run an operator's command on some node; it may be refused or fail."""
        world = self._world
        nodes = [(m.process, node) for m, node in world.nodes() if m.process is not None]
        if not nodes:
            return
        process, node = rng.choice(nodes)

        async def execute() -> None:
            try:
                await node.membership.change(change, CHANGE_TIMEOUT_MS)
                world.universe.note("changed", change)
            except (TopologyError, KVError) as error:
                world.universe.note("not changed", change, type(error).__name__)

        process.spawn(execute()).add_done_callback(lambda task: task.result())

    def settle(self) -> None:
        """End all faults: disks have free space, and clocks are right."""
        self._has_ended = True
        world = self._world
        for machine in world.machines:
            machine.clock.skew_ms = 0
            machine.disk.free_bytes = ROOM_BYTES
            machine.disk.slow_factor, machine.disk.slow_chance = 1.0, 0.0
            machine.disk.fail_next_sync = machine.disk.fail_next_write = False

    def resume_moves(self) -> None:
        """Resume paused moves; called until it succeeds."""
        paused = [node for _, node in self._world.nodes() if node.topology.paused]
        if paused:
            self.ask(Pace(paused=False, copy_bytes_per_s=0), rng_of(self._world.seed, "resume"))


def _erase(machine: Machine, rng: Random) -> None:
    """Let a node compact, with an age limit that a simulation reaches (R20)."""
    node, process = machine.node, machine.process
    if node is None or process is None:
        return

    async def compact() -> None:
        node.table.key_logs.retention.age_ms_max = rng.choice((0, 1_000))
        node.compactions.start()

    process.spawn(compact()).add_done_callback(lambda task: task.result())


def _renew_ballots(machine: Machine) -> None:
    """Let a node lead its slots in new ballots, as it does after too many retries (R5)."""
    node, process = machine.node, machine.process
    if node is None or process is None:
        return

    async def renew() -> None:
        for slot in node.table.slots:
            if slot is not None and slot.serving is not None:
                node.table.takeovers.renew_ballot(slot)
        node.core.wake()

    process.spawn(renew()).add_done_callback(lambda task: task.result())
