"""Simulate a whole cluster from one seed: nodes, clients, faults, and a verdict at the end.

Nodes and clients run the production code; only sockets, disks and clocks are simulated. The seed
draws a `tests.simulation.search.plan.Plan`. As in TigerBeetle's VOPR, a run has three parts. During
the chaos only safety is required. Then all faults stop, and everything must heal within a time
limit. Then everything is read once more and the whole history is judged. Some seeds have a fourth
part after the chaos, in which a minority stays faulty and work must go on
(`tests.simulation.checkers.liveness`). Some have slow disks or links
(`tests.simulation.faults.slowness`).

While the simulation runs, `tests.simulation.checkers.cluster_invariants` checks what must always
hold. After it has healed, every slot must be where the topology wants it, and all replicas must be
equal. No operation may have happened twice, and nothing may still be waiting. The answers to
clients must be linearizable, a scan must have returned every permanent key exactly once, and
watchers must have heard everything. With transactions across slots, the bank must be whole, also in
every backup. Each point of a continuous backup must equal a full read of its snapshot.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from hashlib import blake2b
from typing import Any
from unittest.mock import patch

from kvstore.storage.ordered_index import IndexState
from tests.simulation.checkers.cluster_invariants import ClusterInvariants
from tests.simulation.checkers.linearizability import Checker, invented, written_twice
from tests.simulation.checkers.liveness import Liveness
from tests.simulation.checkers.ordered_index import check_ordered_index
from tests.simulation.checkers.unknown_times import UnknownTimes
from tests.simulation.faults.chaos import COPIES_MIN, Chaos
from tests.simulation.faults.commit_steps import Steps
from tests.simulation.faults.slowness import Slowness
from tests.simulation.runtime.machines import PORT, SPARES, Caller, Machine, MachineSettings
from tests.simulation.runtime.network import Network, ack_timeouts
from tests.simulation.runtime.process_loop import Universe, Violation
from tests.simulation.search.knobs import turned
from tests.simulation.search.plan import LONG_TTL_S, Plan, draw_plan, rng_of
from tests.simulation.search.state_log import StateLog
from tests.simulation.workloads import across_slots
from tests.simulation.workloads import keys as key_workload
from tests.simulation.workloads.across_slots import (
    CALM_TIMEOUT_S,
    KEY_PREFIX,
    Bank,
    TransactingClient,
)
from tests.simulation.workloads.backups import Backups
from tests.simulation.workloads.keys import ODD_JOBS, TTL_S, History, WorkloadClient
from tests.simulation.workloads.phantoms import Phantoms, faults_of
from tests.simulation.workloads.points import PlanWithPoints, Points
from tests.simulation.workloads.snapshot_reads import SNAPSHOT_KINDS, SnapshotClient
from tests.simulation.workloads.tables import Tables
from tests.simulation.workloads.watches import Observer

LOOK_S = 0.2
START_S = 30.0
SERVING_S_MAX = 10.0
"""Limit from the last fault until every slot is served."""
STARTS_S_MAX = 10.0
"""Limit from the last fault until no node has to be started any more."""
EQUAL_S_MAX = 60.0
"""Limit from the last fault until all moves have ended and all replicas are equal."""
CLIENTS_S_MAX = 30.0
POINT_S_MAX = 120.0
"""Limit for the last point, whose requests may have been lost."""
SLOT_COUNT = 8
ODD_JOBS_SHARE = 0.2
"""Share of seeds with a workload client for the rarer operations."""

REST_S_MAX = 2.0
"""Limit from the last answer until nothing is left of attempts that a client gave up before."""


class World:
    """One simulation.

    Args:
        seed: Decides everything.
        plan: A plan with parts left out; None for the seed's own.
        logging: Whether to keep a log for people.
    """

    def __init__(self, seed: int, plan: Plan | None = None, *, logging: bool = False) -> None:
        self.seed = seed
        self.plan = plan = plan or draw_plan(seed)
        self.universe = Universe()
        if logging:
            self.universe.log = []
            self.universe.after_step = StateLog(self).look
        self.network = Network(
            self.universe,
            rng_of(seed, "network"),
            delay_seconds=plan.delay_seconds,
            slow_chance=plan.slow_chance,
        )
        settings = MachineSettings(
            *(SLOT_COUNT, plan.sync_seconds, plan.slow_sync_chance, plan.knobs.scrub_bytes_per_s),
            *(plan.knobs.log_bytes, plan.knobs.log_minutes, plan.copies, plan.read_seconds),
        )
        self.machines = [
            Machine(
                self.universe, self.network, n, plan.nodes, settings, rng_of(seed, "machine", n)
            )
            for n in range(1, plan.nodes + SPARES + 1)
        ]
        self.history = History(self.universe)
        self.client_hosts: list[str] = []
        self.callers = [
            self.new_caller(n, plan.timeout_s, balanced=plan.balanced) for n in range(plan.callers)
        ]
        self.workload_clients: list[WorkloadClient] = []
        self.observers = [
            Observer(self.new_caller(n, 5.0), SLOT_COUNT)  # not balanced: a watch needs primaries
            for n in range(100, 100 + plan.observers)
        ]
        self.invariants = ClusterInvariants(self, SLOT_COUNT)
        self.chaos = Chaos(self)
        self.steps = Steps(self)
        self.bank = Bank()
        root = plan.transactions.root if plan.transactions else ""
        self.phantoms = Phantoms(root, self.bank.faults)
        self._phantom_state: dict[str, Any] = {}
        self.backups = Backups(self)
        self.tables = Tables(self) if plan.tables else None
        self.points: Points | None = None
        self.liveness: Liveness | None = None
        self._slowness = Slowness(self, plan.speeds) if plan.speeds else None
        self.allowance_s = 0.0
        """Added to the limits on progress in a seed with slow disks or links."""
        self._index_rng = rng_of(seed, "discarded indexes")
        self._unknown_times = UnknownTimes(self.universe)
        self._last_look = 0
        self._healed_at = 0.0
        self.serving_seconds = 0.0
        self.equal_seconds = 0.0

    def new_caller(self, number: int, timeout_s: float, *, balanced: bool = False) -> Caller:
        """Return a further client, in a process of its own."""
        rng = rng_of(self.seed, "caller", number)
        caller = Caller(
            self.universe,
            self.network,
            number,
            self.plan.nodes,
            timeout_s,
            rng,
            balanced=balanced,
        )
        self.client_hosts.append(caller.host)
        return caller

    def run(self) -> str:
        """Run from the founding to the verdict; return the trace.

        Raises:
            Violation: an invariant was violated.
        """
        with ExitStack() as patches:
            patches.enter_context(turned(self.plan.knobs))
            patches.enter_context(self.invariants.listening())
            patches.enter_context(ack_timeouts())
            patches.enter_context(self._unknown_times.recording())
            for workload in (key_workload, across_slots) if self.plan.leaps_s else ():
                patches.enter_context(patch.object(workload, "TTL_S", LONG_TTL_S))
            patches.enter_context(self.tables.seeded() if self.tables else nullcontext())
            work = self.plan.transactions
            patches.enter_context(self.steps.disturbed(work.step_fault_chance if work else 0.0))
            self._begin()
            first_round = -self.universe.now % self.plan.round_seconds
            self.universe.run(self.universe.now + first_round)
            tasks = self._start_workload_clients()
            with self._taking_points():
                with self._slowness.applied() if self._slowness else nullcontext():
                    self._suffer()
                    if self.tables:
                        self.tables.stopping = True
                    self._demand_liveness()
                self._heal(tasks)
            self._look_back()
            self._judge()
            if self._slowness:
                self._slowness.demand_copy()
                self._slowness.demand_fast_quorum()
        return self.trace

    @property
    def trace(self) -> str:
        """A hash of all faults, of the answers to clients and their times, and of the
        randomness."""
        whole = self.universe.trace, self.history.events, self.network.rng.getstate()
        return blake2b(repr(whole).encode(), digest_size=8).hexdigest()

    def _begin(self) -> None:
        for machine in self.machines:
            if not machine.joins:
                machine.start()
        if not self._settles(START_S, self.invariants.is_served):
            raise Violation("the cluster does not start")
        for observer in self.observers:
            observer.start()
        if self.plan.transactions:
            self.call("the opening of the bank", self.bank.open(self.callers[0].client))
        if self.phantoms.root:
            self.call("the first put", self.phantoms.open(self.callers[0].client, CALM_TIMEOUT_S))

        if self.tables:
            self.call("the first build", self.tables.open(self.callers[0].client))

    def call(self, what: str, work: Coroutine[Any, Any, None]) -> None:
        """Let the first client do this while there are no faults."""
        task = self.callers[0].process.spawn(work)
        if not self.universe.run(self.universe.now + CLIENTS_S_MAX, task.done):
            raise Violation(f"{what} does not end")
        task.result()

    def _start_workload_clients(self) -> list[asyncio.Task[None]]:
        plan = self.plan
        tasks = [
            self._start_workload_client(caller, number, plan.kinds)
            for caller in self.callers
            for number in range(plan.workload_clients)
        ]
        if rng_of(self.seed, "odd jobs").random() < ODD_JOBS_SHARE:
            tasks.append(
                self._start_workload_client(self.callers[0], plan.workload_clients, ODD_JOBS)
            )
        if plan.snapshot_reads:
            caller, number = self.callers[-1], plan.workload_clients + 1
            tasks.append(
                self._start_workload_client(caller, number, SNAPSHOT_KINDS, SnapshotClient)
            )
        for number in range(plan.transactions.workload_clients if plan.transactions else 0):
            caller = self.callers[number % len(self.callers)]
            rng = rng_of(self.seed, "transacting customer", number)
            workload_client = TransactingClient(
                caller, self.history, 100 + number, plan, self.bank, self.phantoms, rng
            )
            self.workload_clients.append(workload_client)
            tasks.append(caller.process.spawn(workload_client.run()))
        return tasks + (self.tables.start() if self.tables else [])

    def _start_workload_client(
        self,
        caller: Caller,
        number: int,
        kinds: tuple[str, ...],
        make: type[WorkloadClient] = WorkloadClient,
    ) -> asyncio.Task[None]:
        plan = self.plan
        workload_client = make(
            caller,
            self.history,
            number,
            [f"k{n}" for n in range(plan.keys)],
            plan.pause_seconds,
            list(kinds),
            burst=plan.burst_operations,
            round_seconds=plan.round_seconds,
            rng=rng_of(self.seed, "customer", caller.host, number),
        )
        self.workload_clients.append(workload_client)
        return caller.process.spawn(workload_client.run())

    @contextmanager
    def _taking_points(self) -> Iterator[None]:
        """Run a continuous backup meanwhile, if the plan has one."""
        if not isinstance(self.plan, PlanWithPoints):
            yield
            return
        caller = self.new_caller(200, self.plan.timeout_s)
        self.points = Points(self.machines, caller)
        is_slow = bool(self.plan.speeds and self.plan.speeds.sync_seconds)
        task = caller.process.spawn(self.points.run(self.plan.point_seconds, backs_off=is_slow))
        yield
        self.points.stopping = True
        if not self.universe.run(self.universe.now + POINT_S_MAX, task.done):
            raise Violation("the continuous backup does not end")
        task.result()

    def _suffer(self) -> None:
        universe = self.universe
        begin = universe.now
        end = begin + self.plan.chaos_seconds
        faults = [(begin + fault.at, fault) for fault in reversed(self.plan.faults)]
        next_look = begin
        while universe.now < end:
            until = min(next_look, faults[-1][0] if faults else end, end)
            universe.run(until)
            if faults and universe.now >= faults[-1][0]:
                self.chaos.execute(faults.pop()[1])
            if universe.now >= next_look:
                self._look()
                self._discard_indexes()
                next_look = universe.now + LOOK_S

    def _look(self) -> None:
        self._care()
        self.invariants.look()
        self.bank.check()

    def _discard_indexes(self) -> None:
        knobs = self.plan.knobs.index
        for machine, _ in self.nodes() if knobs else ():
            engine = machine.disk.engine
            is_ready = engine.index.state is IndexState.READY
            if is_ready and self._index_rng.random() < knobs.discard_chance:
                check_ordered_index(engine)
                engine.index.discard()

    def _demand_liveness(self) -> None:
        """Run the liveness phase, if the plan has one.

        It begins as soon as no copy is lost or damaged, because another fault would then be one too
        many. Copies may still be behind, and slots may be moving.
        """
        if self.plan.liveness is None:
            return
        self._end_faults()
        self._healed_at = max(self._healed_at, *(m.disk.sync_ends_at for m in self.machines))
        if not self._settles(EQUAL_S_MAX, self._is_undamaged):
            why = "; ".join(self.invariants.unequal())
            raise Violation(f"not repaired {EQUAL_S_MAX:g} s after the last fault: {why}")
        self.liveness = Liveness(self, self.plan.liveness)
        for _ in self.liveness.run():
            self.universe.run(self.universe.now + LOOK_S)
            self._look()

    def _is_undamaged(self) -> bool:
        self.chaos.resume_moves()
        return (
            self.universe.now >= self._healed_at
            and self.invariants.is_served()
            and self.invariants.may_lose_a_disk(copies_min=1)
        )

    def start_later(self, machine: Machine, seconds: float) -> None:
        """Start a stopped node after this time."""
        machine.start_is_due = True
        self.universe.at(self.universe.now + seconds, lambda: self._start(machine))

    def _start(self, machine: Machine) -> None:
        machine.start_is_due = False
        if machine.running or machine.out or machine.stays_down or machine.disk.free_bytes == 0:
            return
        if machine.disk.lost:  # R12: it returns with an empty disk, as a new member
            machine.new_disk()
            machine.replaces = machine.host
        machine.start()

    def let_join(self, machine: Machine) -> None:
        """Let a machine outside the cluster join, with an empty disk."""
        machine.new_disk()
        machine.out, machine.replaces = False, ""
        machine.start()

    def _care(self) -> None:
        """Do what an operator would do: start stopped nodes, switch off those that have left."""
        topologies = [node.topology for _, node in self.nodes()]
        newest = max(topologies, key=lambda topology: topology.epoch, default=None)
        for machine in self.machines:
            node = machine.node
            if machine.out:
                continue
            if node is None:
                if not machine.running and not machine.start_is_due:
                    self.start_later(machine, 1.0)
            elif node.membership.old_copies.reason:
                machine.crash(silently=False)
                machine.disk.lost = True
            elif newest and newest.node(machine.id) is None:
                self.universe.note("left", machine.host)
                machine.crash(silently=False)
                machine.out = True

    def _end_faults(self) -> None:
        self.universe.note("heal")
        self.network.heal()
        self.chaos.settle()
        self.steps.settle()
        self._healed_at = self._last_fault_ends()
        for machine in self.machines:
            if machine.process is None:
                self._start(machine)
            elif machine.process.paused:
                machine.process.resume()

    def _heal(self, tasks: list[asyncio.Task[None]]) -> None:
        """End all faults; everything must be in order within the limits."""
        universe = self.universe
        self._end_faults()
        for workload_client in self.workload_clients:
            workload_client.stopping = True
        if not self._settles(SERVING_S_MAX, self.invariants.is_served):
            reasons = [node.board.not_ready_reason() for _, node in self.nodes()]
            raise Violation(f"not served {SERVING_S_MAX:g} s after the last fault: {reasons}")
        begin = self._healing_since()
        self.serving_seconds = max(universe.now - begin, 0.0)
        if not self._settles(CLIENTS_S_MAX, lambda: all(task.done() for task in tasks)):
            raise Violation("clients do not end")
        for task in tasks:
            task.result()
        # A disk that hangs does not stop the service, but replicas are equal only when it
        # continues.
        self._healed_at = max(self._healed_at, *(m.disk.sync_ends_at for m in self.machines))
        if not self._settles(EQUAL_S_MAX, self._is_repaired):
            why = "; ".join(self.invariants.unequal())
            raise Violation(f"not repaired {EQUAL_S_MAX:g} s after the last fault: {why}")
        self.equal_seconds = max(universe.now - self._healing_since(), 0.0)
        self.invariants.look()

    def demand_repair(self, seconds: float) -> None:
        """Start the stopped nodes; all replicas must be equal within this time from now."""
        self._healed_at = self.universe.now
        if not self._settles(seconds, self._is_repaired):
            why = "; ".join(self.invariants.unequal())
            raise Violation(f"not copied within {seconds + self.allowance_s:g} s: {why}")
        self.invariants.look()

    def _last_fault_ends(self) -> float:
        """Return the end of the last fault: now, or the end of the last sync on a slow disk.

        If all other disks are healthy, one slow disk is no excuse: the cluster could lose it.
        """
        ends = sorted(machine.disk.sync_ends_at for machine in self.machines)
        if self.invariants.may_lose_a_disk(COPIES_MIN):
            ends.pop()
        return max(self.universe.now, *ends)

    def _is_repaired(self) -> bool:
        self.chaos.resume_moves()
        return self.invariants.is_served() and self.invariants.is_equal()

    def _healing_since(self) -> float:
        """Return the end of the last fault, including restarts of stopped nodes.

        A node that stops again and again is no excuse.
        """
        started = max(machine.started_at for machine in self.machines)
        return max(self._healed_at, min(started, self._healed_at + STARTS_S_MAX))

    def _settles(self, seconds: float, is_well: Callable[[], bool]) -> bool:
        """Whether the condition holds at some moment within the limit."""
        universe = self.universe
        while universe.now < self._healing_since() + seconds + self.allowance_s:
            if is_well():
                return True
            self._care()
            universe.run(universe.now + LOOK_S)
        return False

    def _look_back(self) -> None:
        """Read everything once more while nothing else happens."""
        universe = self.universe
        last = self.workload_clients[0]
        table = self.callers[0].client._core.table
        running = [f"{machine.host}:{PORT}" for machine in self.machines if machine.running]
        if set(running).isdisjoint([*table.seeds, *table.addresses]):
            table.seeds = table.addresses = running  # all nodes that it knows have left the cluster
        universe.run(universe.now + 2 * TTL_S)  # so that no key expires between two checks
        self._last_look = len(self.history.events)
        keys = self.history.keys()
        for at in range(0, len(keys), 250):  # more gets, one by one, can outlast `CLIENTS_S_MAX`
            self.call("the last look", last.read_all(keys[at : at + 250], CALM_TIMEOUT_S))
        if self.plan.transactions:
            self.call("the last audit", self.bank.close(self.callers[0].client))
        if self.phantoms.root:
            self.call("the last scan", self._close_phantoms())
        if self.tables:
            self.call("the last look at the tables", self.tables.close(self.callers[0].client))
        until = universe.now + CLIENTS_S_MAX
        while unheard := next(self._unheard(), ""):
            if universe.now > until:
                raise Violation(f"watch: {unheard}")
            universe.run(universe.now + LOOK_S)
        self.invariants.check_exactly_once()
        until = universe.now + REST_S_MAX
        while left := next(self.invariants.left_over(), ""):
            if universe.now > until:
                raise Violation(f"{left} {REST_S_MAX:g} s after all was done")
            universe.run(universe.now + LOOK_S)

    async def _close_phantoms(self) -> None:
        """Check all keys of these workloads. A transaction that scans them must commit now."""
        db = self.callers[0].client

        async def scan_and_write(tx: Any) -> None:
            self.phantoms.faults += faults_of(dict(await tx.scan(self.phantoms.root)))
            tx.delete("unused")

        await db.transact(scan_and_write, timeout=CALM_TIMEOUT_S)
        self._phantom_state = await self.phantoms.close(db, CALM_TIMEOUT_S)

    def _unheard(self) -> Iterator[str]:
        """Describe what observers should have heard and have not."""
        state = self.bank.closing_state | self._phantom_state
        state |= self.tables.closing_state if self.tables else {}
        for event in self.history.events[self._last_look :]:
            if event.answer is not None:
                state[event.key] = event.answer[0]
        events = self.history.events + self.bank.transfers
        for observer in self.observers:
            if wrong := observer.missed(events) + observer.differences(state):
                yield f"{wrong[:3]}; {observer.describe_errors()}"

    def _judge(self) -> None:
        checker = Checker(self.plan.skew_seconds + 0.01, self._unknown_times.overlap)
        faults = checker.faults(self.history.events)
        if faults:
            lines = "\n".join(map(str, faults[0]))
            raise Violation(f"not linearizable:\n{lines}")
        self.bank.check()
        # A touch gives a value a new version, and only the other clients use it.
        spanning = [each for each in self.history.events if each.key.startswith(KEY_PREFIX)]
        if twice := written_twice(spanning):
            raise Violation(f"written twice: {twice[0]}")
        false = invented(self.history.glimpses, self.history.events)
        if false:
            raise Violation(f"an eventual read found what nobody wrote: {false[0]}")
        self.invariants.check_told(self.history.events)
        for machine, _ in self.nodes():
            check_ordered_index(machine.disk.engine)

    def nodes(self) -> list[tuple[Machine, Any]]:
        """Return the running nodes that are part of the cluster."""
        return [(machine, machine.node) for machine in self.machines if machine.node is not None]
