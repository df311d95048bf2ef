"""The liveness phase: a minority of the nodes stays faulty, and work must go on.

A check after all faults have healed misses whatever waits for the faulty node, because the repair
ends that wait. So, as in TigerBeetle's VOPR (`transition_to_liveness_mode`), the faults of this
phase stay until its verdict (`tests.simulation.faults.minority`).

The demand: each *job* is done within `PROGRESS_S_MAX`, unless one of its slots has no healthy
quorum. A job is a call, which is repeated after each error, or the start of a watch, or the
delivery of an acknowledged write to a watch. Two documented limits excuse a job: a transaction
needs its primaries to reach each other, and its keys stay locked while its home has no quorum.
Such a lock also blocks the scan with which a watch fetches a slot after a reset.

Three clients start jobs:

- a busy one, at a steady rate, whether or not its earlier calls have ended;
- an idle one, which has connections from before the faults;
- a new one, which first connects during the faults.

Each write has new keys, so that jobs do not compete. A transaction that is repeated, and the reads
after it, meet the locks that the faulty node has left. The workload clients of the chaos keep
working, and all calls go into the history. The repair and the usual checks follow this phase.
"""

import asyncio
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any

from kvstore.cluster.placement.slots import slot_of
from kvstore.errors import OutcomeUnknown
from tests.simulation.checkers.linearizability import Batch, Get, Put
from tests.simulation.faults.minority import Minority
from tests.simulation.runtime.machines import PORT
from tests.simulation.runtime.process_loop import Violation
from tests.simulation.search.knobs import admit_transactions_on_slow_disks
from tests.simulation.search.plan import SYNCS_A_JOB, rng_of
from tests.simulation.workloads.keys import REFUSALS
from tests.simulation.workloads.watches import Observer

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator

    from tests.simulation.checkers.linearizability import Action
    from tests.simulation.runtime.machines import Caller
    from tests.simulation.search.plan import LivenessPlan
    from tests.simulation.search.world import World

PROGRESS_S_MAX = 10.0
"""Limit for one job. It includes the detection of the fault."""
SUSPICION_S_MAX = 3.0
"""The longest suspicion timeout of gossip. If a seed slows down the timers, the limit grows by as
much as this timeout does."""
WORK_S = 12.0
"""Time from the faults until the last job begins. A client avoids a silent node for 10 s at most,
so it tries the faulty node again."""
CALL_TIMEOUT_S = 5.0
TIMEOUTS_WITHOUT_CREDIT = 2
"""Added to the limit in seeds whose clients never have credit for retries (`kvstore.client.retry`).
Each of their requests waits for its whole timeout at a faulty node, and a job has several."""
BUSY_INTERVAL_S = 0.15
RETRY_PAUSE_S = 0.05
BATCHES_AT_FAULT = 4
"""Batches across slots that begin just before the faults, so that some hold locks by then."""
STEP_WAIT_S = 2.0
"""The faults begin after this time at the latest, if no transaction has sent their step."""
RESUME_CHANCE = 0.1
"""Probability after each event that the new client's watch stops and continues with its token. It
does so only once, or a job would have to wait for any number of starts."""


@dataclass(eq=False)
class Job:
    """Something that must be done within `PROGRESS_S_MAX`."""

    what: str
    slots: frozenset[int]
    began_at: float
    is_done: Callable[[], bool]
    describe_errors: Callable[[], str]
    is_transaction: bool = False
    observer: Observer | None = None
    """The watch that must deliver a write."""


class Liveness:
    """The liveness phase of one simulation."""

    def __init__(self, world: World, plan: LivenessPlan) -> None:
        self._world = world
        self._plan = plan
        self._rng = rng_of(world.seed, "jobs")
        self._numbers = count(1)
        self._slots = range(world.invariants.slot_count)
        knobs = world.plan.knobs
        self._limit_s = PROGRESS_S_MAX + (knobs.slow - 1) * SUSPICION_S_MAX
        # A transaction has up to five steps, and the attempts of each time out until their limit
        # has grown past its fsyncs.
        speeds = world.plan.speeds
        allowance_s = world.allowance_s + (SYNCS_A_JOB * speeds.sync_seconds if speeds else 0)
        self._limit_s += allowance_s
        self._timeout_s = CALL_TIMEOUT_S + allowance_s / 2
        if knobs.crowded:
            self._limit_s += TIMEOUTS_WITHOUT_CREDIT * self._timeout_s
        self._jobs: list[Job] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._observers: dict[str, Observer] = {}
        self.minority = Minority(world, plan.faults)
        self.progress_seconds: list[float] = []
        """The time that each finished job took, rounded up to the next look."""

    @property
    def _now(self) -> float:
        return self._world.universe.now

    def run(self) -> Iterator[None]:
        """Run the phase, and yield whenever some time has to pass.

        Raises:
            Violation: a job was not done in time.
        """
        plan, minority = self._plan, self.minority
        if (speeds := self._world.plan.speeds) and speeds.sync_seconds:
            admit_transactions_on_slow_disks()
        busy = self._new_caller(300, balanced=self._world.plan.balanced)
        idle, new, watching = (self._new_caller(number) for number in (301, 302, 303))
        self._watch(watching, stop_chance=0.0)
        self._use_all_slots(idle)  # it then has connections that the fault leaves idle
        yield from self._until(self._is_all_done)

        if plan.is_busy:
            self._spawn(busy, self._keep_busy(busy))
            yield from self._wait(1.0)
            self._world.steps.wait_for(plan.step, minority.fail)
            for _ in range(BATCHES_AT_FAULT):
                self._start(busy, "batch")
            latest = self._now + STEP_WAIT_S
            yield from self._until(lambda: minority.failed_at is not None or self._now >= latest)
        else:
            yield from self._wait(self._rng.uniform(0, 3))
        minority.fail()

        yield from self._wait(plan.idle_seconds)
        if not minority.without_quorum:  # a watch begins only with all its slots
            self._watch(new, RESUME_CHANCE)
        for caller in (idle, new):
            self._use_all_slots(caller)
        yield from self._wait(WORK_S - plan.idle_seconds)
        for caller in (idle, new):
            self._use_all_slots(caller)
        yield from self._until(self._is_all_done)
        minority.repair()

    def _new_caller(self, number: int, *, balanced: bool = False) -> Caller:
        """Return a client whose URL names the present members."""
        caller = self._world.new_caller(number, self._timeout_s, balanced=balanced)
        seeds = [f"{machine.host}:{PORT}" for machine, _ in self._world.nodes()]
        self._rng.shuffle(seeds)
        table = caller.client._core.table
        table.seeds, table.addresses = seeds, list(seeds)
        return caller

    # -- the demand ------------------------------------------------------------------------------

    def _wait(self, seconds: float) -> Iterator[None]:
        end = self._now + seconds
        return self._until(lambda: self._now >= end)

    def _until(self, condition: Callable[[], bool]) -> Iterator[None]:
        while not condition():
            yield
            self.minority.look()
            self._check_jobs()

    def _is_all_done(self) -> bool:
        return not self._jobs and all(task.done() for task in self._tasks)

    def _check_jobs(self) -> None:
        """Drop the jobs that are done or excused; raise `Violation` if another one is late."""
        waiting = []
        for job in self._jobs:
            seconds = self._now - job.began_at
            if not self._has_quorum(job.slots):
                continue
            if job.is_transaction and self.minority.separates_primaries(job.slots):
                continue
            if job.observer and self.minority.blocks_scans(job.slots & job.observer.resets):
                continue
            if seconds > self._limit_s:
                slots = ", ".join(f"slot {slot}" for slot in sorted(job.slots))
                raise Violation(
                    f"stalled {job.what} ({slots}), {self._limit_s:g} s after it began at "
                    f"{job.began_at:.1f}, with {self.minority}: {job.describe_errors()}"
                )
            if job.is_done():
                self.progress_seconds.append(seconds)
            else:
                waiting.append(job)
        self._jobs = waiting

    def _has_quorum(self, slots: Iterable[int]) -> bool:
        return self.minority.without_quorum.isdisjoint(slots)

    # -- watches ---------------------------------------------------------------------------------

    def _watch(self, caller: Caller, stop_chance: float) -> None:
        observer = Observer(caller, len(self._slots), stop_chance)
        observer.stops_left = 1
        observer.start()
        self._observers[caller.host] = observer
        self._world.observers.append(observer)
        self._jobs.append(
            Job(
                f"watch of {caller.host} does not begin",
                frozenset(self._slots),
                self._now,
                lambda: observer.began_at is not None,
                observer.describe_errors,
            )
        )

    def _expect_events(self, keys: list[str], written_after: float) -> None:
        """Demand an acknowledged write from each watch that had begun before it."""
        for host, observer in self._observers.items():
            if observer.began_at is None or observer.began_at > written_after:
                continue
            for key in keys:
                self._jobs.append(
                    Job(
                        f"watch of {host} does not deliver {key}",
                        self._slots_with_home(key, keys),
                        self._now,
                        partial(observer.has, key),
                        observer.describe_errors,
                        observer=observer,
                    )
                )

    # -- calls -----------------------------------------------------------------------------------

    def _spawn(self, caller: Caller, work: Coroutine[Any, Any, None]) -> None:
        task = caller.process.spawn(work)
        task.add_done_callback(lambda task: task.result())
        self._tasks.append(task)

    async def _keep_busy(self, caller: Caller) -> None:
        minority = self.minority
        speeds = self._world.plan.speeds
        interval_s = BUSY_INTERVAL_S + (speeds.sync_seconds if speeds else 0)
        while minority.failed_at is None or self._now < minority.failed_at + WORK_S:
            kind = self._rng.choice(("put", "put", "put", "batch", "transact", "scan"))
            self._start(caller, kind)
            await asyncio.sleep(self._rng.uniform(0, 2 * interval_s))

    def _use_all_slots(self, caller: Caller) -> None:
        for slot in self._slots:
            self._spawn(caller, self._write_and_read(caller, "put", [self._new_key(slot)]))
        for kind in ("batch", "transact", "scan"):
            self._start(caller, kind)

    def _start(self, caller: Caller, kind: str) -> None:
        """Start a job on random slots. A slot without a quorum could block others with locks."""
        if kind == "scan":
            self._spawn(caller, self._scan(caller))
            return
        usable = [slot for slot in self._slots if self._has_quorum([slot])]
        wanted = 1 if kind == "put" else self._rng.choice((2, 3))
        if len(usable) >= wanted:
            keys = [self._new_key(slot) for slot in self._rng.sample(usable, wanted)]
            self._spawn(caller, self._write_and_read(caller, kind, keys))

    def _new_key(self, slot: int) -> str:
        keys = (f"job:{number}" for number in self._numbers)
        return next(key for key in keys if slot in self._slots_of([key]))

    def _slots_of(self, keys: list[str]) -> frozenset[int]:
        return frozenset(slot_of(key.encode(), len(self._slots)) for key in keys)

    def _slots_with_home(self, key: str, keys: list[str]) -> frozenset[int]:
        """Return the slots that a key of a write needs: only the home can end its lock (R28)."""
        return self._slots_of([key]) | {min(self._slots_of(keys))}

    async def _scan(self, caller: Caller) -> None:
        async def attempt() -> None:
            assert not [pair async for pair in caller.client.scan("unused:")]

        await self._repeat(f"scan of {caller.host}", frozenset(self._slots), attempt)

    async def _write_and_read(self, caller: Caller, kind: str, keys: list[str]) -> None:
        began_at = self._now
        what = f"{kind} of {caller.host}: {' '.join(keys)}"
        write = partial(self._write, caller, kind, keys)
        if await self._repeat(what, self._slots_of(keys), write, is_transaction=len(keys) > 1):
            self._expect_events(keys, began_at)
        for key in keys:
            what = f"get of {caller.host}: {key}"
            slots = self._slots_with_home(key, keys)
            await self._repeat(what, slots, partial(self._read, caller, key))

    async def _repeat(
        self,
        what: str,
        slots: frozenset[int],
        attempt: Callable[[], Awaitable[None]],
        *,
        is_transaction: bool = False,
    ) -> bool:
        """Repeat a call as one job. Return True when it succeeds, and False if it is excused."""
        errors: list[Exception] = []
        is_done = False
        job = Job(
            what, slots, self._now, lambda: is_done, lambda: repr(errors[-2:]), is_transaction
        )
        self._jobs.append(job)
        while not is_done and job in self._jobs:
            try:
                await attempt()
                is_done = True
            except (OutcomeUnknown, *REFUSALS) as error:
                errors.append(error)
                await asyncio.sleep(RETRY_PAUSE_S)
        return is_done

    async def _write(self, caller: Caller, kind: str, keys: list[str]) -> None:
        db, value = caller.client, f"{caller.host}:{next(self._numbers)}"

        async def read_and_write(tx: Any) -> None:
            await tx.get_many(keys)
            for key in keys:
                tx.put(key, value)

        async def commit() -> None:
            await (db.batch(values) if kind == "batch" else db.transact(read_and_write))

        if kind == "put":
            await self._record(caller, keys[0], Put(value), db.put(keys[0], value))
        else:
            values = dict.fromkeys(keys, value)
            batch = Batch(tuple((key, Put(value)) for key in keys))
            await self._record(caller, keys[0], batch, commit())

    async def _read(self, caller: Caller, key: str) -> None:
        async def get() -> tuple[Any, str] | None:
            entry = await caller.client.get_entry(key)
            return None if entry is None else (entry.value, entry.version)

        await self._record(caller, key, Get(), get())

    async def _record(self, caller: Caller, key: str, action: Action, call: Awaitable[Any]) -> None:
        history = self._world.history
        event = history.begin(caller.host, key, action)
        try:
            history.end(event, await call)
        except REFUSALS as refusal:
            event.refused, event.label = True, str(refusal)
            raise
