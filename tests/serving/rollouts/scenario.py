"""Random rollouts and faults for several replicas, and the invariants that must survive them."""

import asyncio
from contextlib import suppress
from datetime import UTC, datetime

import pytest

from kvstore.common.model_keys import new_files_id
from kvstore.errors import BadRequest, Unavailable
from kvstore.models import AsyncRegistry, Revision
from kvstore.models.aio.records import index_key
from tests.serving.rollouts.world import MODEL, Client, LeapingLoop, Machine, World

STEPS = 25

RECOVERY_S = 200
"""The longest pause between attempts, and several starts. Slow downloads take far longer."""


class Violation(AssertionError):
    """An invariant does not hold."""


def run_seed(seed, folder):
    """Run one scenario, and return the final state of its random generator."""
    with pytest.MonkeyPatch.context() as patch, asyncio.Runner(loop_factory=LeapingLoop) as runner:
        world = World(seed, folder / str(seed), patch)
        runner.run(Scenario(world).run())
    return world.random.getstate()


async def none_served(_model):
    return set()


class Scenario:
    def __init__(self, world):
        self.world = world
        self.random = world.random
        self.admin = AsyncRegistry(Client(world))
        self.publisher = AsyncRegistry(Client(world, prefixes=(index_key(MODEL),)))
        """A publisher of 0.12 whose token cannot see the replicas: it removes any revision."""
        self.publisher._served = none_served
        self.machines = []
        self.history = []

    async def run(self):
        count = self.random.randint(1, 3)
        self.machines = [
            Machine(self.world, f"gpu{n}", room=self.random.choice([1, 1, 1, 2]))
            for n in range(count)
        ]
        try:
            await self.roll_out_a_good_revision()
            for _ in range(STEPS):
                await self.step()
            self.world.is_store_up = True
            await self.check_recovery()
            await self.roll_out_a_good_revision()
            await self.admin.delete_model(MODEL)
            await self.expect(
                lambda: not any(machine.engines for machine in self.machines),
                "a deleted model stops",
            )
        finally:
            for machine in self.machines:
                await machine.end()

    async def step(self):
        weights = {
            self.publish: 6,
            self.roll_back: 2,
            self.promote_again: 1,
            self.delete: 2,
            self.spoil_an_old_revision: 1,
            self.crash_an_engine: 3,
            self.restart_a_replica: 2,
            self.clean: 2,
            self.toggle_the_store: 1,
            self.check_recovery: 3,
            self.check_that_a_rollout_stops: 1,
        }
        (action,) = self.random.choices(list(weights), list(weights.values()))
        self.history.append(action.__name__)
        with suppress(Unavailable, BadRequest):
            await action()
        await asyncio.sleep(self.random.choice([0, 0.002, 0.1, 1, 4, 15]))
        for machine in self.machines:
            machine.raise_errors()
        self.require(not self.world.violations, self.world.violations)

    def require(self, condition, what):
        if not condition:
            states = [(each.replica._machine.state, each.record) for each in self.machines]
            raise Violation(f"{what}\nafter {self.history}\nwith {states}")

    async def expect(self, condition, what, seconds=RECOVERY_S):
        for _ in range(seconds):
            if condition():
                return
            await asyncio.sleep(1)
        for machine in self.machines:
            machine.raise_errors()
        self.require(False, what)

    def any_registry(self):
        return self.random.choice([self.admin, self.publisher])

    async def add_revision(self, registry, keep=None, download_s=1):
        revision = Revision(
            number=0,
            created=datetime.now(UTC),
            size=0,
            metrics={},
            tags=[],
            files_id=new_files_id(MODEL),
        )
        await registry._records.change(MODEL, lambda index: index.begin(revision, keep))
        number = (await registry._add_revision(MODEL, revision, keep)).number
        self.world.download_s[number] = download_s
        return number

    def make_unloadable(self, number, machines):
        self.world.unloadable |= {(machine.name, number) for machine in machines}

    async def run_as_canary(self, number):
        """Leave the note of a canary replica on a larger machine."""
        await Client(self.world).put(f"model-trial:{{{MODEL}}}:{number}", True)

    async def publish(self):
        registry = self.any_registry()
        keep = self.random.choice([None, 1, 2])
        download_s = self.random.choice([0.01, 1, 1, 20, 3_000])
        before = self.announced_revisions()
        number = await self.add_revision(registry, keep, download_s)
        self.check_spared(registry, before)
        kind = self.random.choice(["good", "broken", "too large", "too large for one", "damaged"])
        self.history.append(f"{number} is {kind}")
        if kind == "damaged":
            self.world.undownloadable.add(number)
        if kind in ("broken", "too large"):
            self.make_unloadable(number, self.machines)
        if kind == "too large for one":
            self.make_unloadable(number, [self.random.choice(self.machines)])
        if kind == "too large":
            await self.run_as_canary(number)
        await registry.promote(MODEL, number)

    async def roll_back(self):
        await self.any_registry().rollback(MODEL)

    async def promote_again(self):
        await self.any_registry().promote(MODEL, self.world.index.current)

    async def delete(self):
        registry = self.any_registry()
        served = [machine.serves for machine in self.machines]
        number = self.random.choice([*served, self.random.randint(1, self.world.index.last)])
        before = self.announced_revisions()
        await registry.delete(MODEL, number)
        self.check_spared(registry, before)

    async def spoil_an_old_revision(self):
        """A rollback to it will fail, although it has run."""
        if self.world.index.earlier:
            self.make_unloadable(self.world.index.earlier[-1], self.machines)

    async def crash_an_engine(self):
        if engine := self.random.choice(self.machines).replica.engine:
            engine.crash()

    async def restart_a_replica(self):
        machine = self.random.choice(self.machines)
        await machine.end(is_killed=self.random.random() < 0.5)
        machine.start()

    async def clean(self):
        machine = self.random.choice(self.machines)
        machine.clean()
        if machine.has_served:
            self.require(machine.has_copy(machine.last_served), "clean spares the last good copy")

    async def toggle_the_store(self):
        self.world.is_store_up = not self.world.is_store_up

    def announced_revisions(self):
        """Return each engine that runs, is announced, and has a revision of the index."""
        numbers = {revision.number for revision in self.world.index.revisions}
        return [
            machine.replica.engine
            for machine in self.machines
            if machine.serves == machine.record.get("revision") and machine.serves in numbers
        ]

    def check_spared(self, registry, engines_before):
        if registry is self.admin:
            numbers = {revision.number for revision in self.world.index.revisions}
            for engine in engines_before:
                if engine is engine.machine.replica.engine:
                    self.require(engine.revision in numbers, "a served revision stays in the store")

    def must_serve(self, machine):
        """Return whether a machine has a good copy, and can know that it should serve it."""
        number = machine.last_served
        is_good = (machine.name, number) not in self.world.unloadable and machine.has_copy(number)
        if machine.has_served:
            return is_good
        # A new process must read the index, and first waits for its download of the current one.
        is_quick = self.world.download_s[self.world.index.current] < RECOVERY_S
        return is_good and self.world.is_store_up and is_quick

    async def check_recovery(self):
        for machine in self.machines:
            await self.expect(
                lambda machine=machine: machine.serves or not self.must_serve(machine),
                f"a replica with a good copy serves: {machine.name}",
            )

    async def roll_out_a_good_revision(self):
        number = await self.add_revision(self.admin)
        await self.admin.promote(MODEL, number)
        await self.expect(
            lambda: all(machine.serves == number for machine in self.machines),
            "a good revision reaches all replicas",
        )

    async def check_that_a_rollout_stops(self):
        self.world.is_store_up = True
        await self.roll_out_a_good_revision()
        number = await self.add_revision(self.admin)
        self.make_unloadable(number, self.machines)
        if self.random.random() < 0.7:
            await self.run_as_canary(number)
        self.world.engines_lost.clear()
        await self.admin.promote(MODEL, number)
        for _ in range(60):
            await asyncio.sleep(1)
            without_engine = [machine for machine in self.machines if not machine.serves]
            self.require(len(without_engine) <= 1, "the other replicas serve during a rollout")
        self.require(len(self.world.engines_lost) <= 1, "a rollout stops at its first failure")
        self.require(all(machine.serves for machine in self.machines), "all return to a good copy")
