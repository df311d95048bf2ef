"""The model of a queue: a job exists exactly once, until a call finishes or deletes it.

A job's value is a run of zero bytes whose length identifies it, so that a scan can recognise large
jobs without reading them.
"""

import asyncio
from collections import Counter
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial

from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, precondition, rule

from kvstore import recipes
from kvstore.cluster.large_values import PART_BYTES
from kvstore.errors import KVError, Unavailable
from tests.simulation.recipe_models.workers import TTL_S, WorkersMachine, faults, timeouts, workers

PREFIX = "queue:{q}:"

job_calls = st.lists(
    st.sampled_from(
        ["fail", "give_back", "end", "raise", "done", "commit", "roll_back", "check", "interrupt"]
    ),
    max_size=3,
)
letter_calls = st.lists(st.sampled_from(["retry", "delete"]), min_size=1, max_size=3)
recent = st.sampled_from(range(4))


@dataclass
class JobModel:
    excuses: set = field(default_factory=set)
    """The calls because of which the job may be absent."""
    is_finished: bool = False
    may_be_doubled: bool = False
    """Whether it was deleted or put again with an unknown outcome, and then retried."""

    @contextmanager
    def removal(self):
        excuse = object()
        self.excuses.add(excuse)
        try:
            yield
        except Unavailable, recipes.JobLost, recipes.LeaseLost:
            self.excuses.remove(excuse)
            raise


@dataclass
class Taken:
    """A job that a worker has taken, with the calls that it can make and what they may do."""

    worker: int
    db: object
    job: recipes.AsyncJob
    model: JobModel
    has_ended: bool = False
    has_transaction: bool = False

    async def run(self, calls):
        for name in calls:
            with suppress(KVError):
                await getattr(self, f"_{name}")()

    async def _fail(self):
        self.has_ended = True
        await self.job.fail("no file \udcff")

    async def _give_back(self):
        self.has_ended = True
        await self.job.give_back()

    async def _done(self):
        await self._finish(self.job.done())

    async def _finish(self, call):
        try:
            with self.model.removal():
                await call
        except recipes.JobLost:
            self.has_ended = True
            raise
        self.has_ended = True
        self.model.is_finished |= not self.has_transaction

    async def _end(self):
        if self.has_ended or self.has_transaction:
            await self._leave_block(None)
        else:
            await self._finish(self.job.__aexit__(None, None, None))

    async def _raise(self):
        await self._leave_block(ValueError())

    async def _interrupt(self):
        await self._leave_block(SystemExit())

    async def _leave_block(self, error):
        self.has_ended = True
        await self.job.__aexit__(error and type(error), error, None)

    async def _check(self):
        try:
            self.job.check()
        except recipes.LeaseLost as error:
            await self._leave_block(error)

    async def _work(self, tx):
        self.has_transaction = True
        await self.job.done(tx=tx)
        tx.incr(f"effects:{len(self.job.value)}")

    async def _commit(self):
        with self.model.removal():
            await self.db.transact(self._work)
        self.has_ended = True
        self.model.is_finished = True

    async def _roll_back(self):
        async def work(tx):
            await self._work(tx)
            raise KeyError

        with suppress(KeyError):
            await self.db.transact(work)


@dataclass(eq=False)
class Letter:
    """A job that a worker has found in the dead-letter list."""

    worker: int
    job: recipes.AsyncFailedJob
    model: JobModel
    is_unsettled: bool = False

    async def run(self, calls):
        for name in calls:
            if name == "delete":
                self.model.excuses.add(self)
            else:
                self.model.may_be_doubled |= self.is_unsettled
            try:
                await getattr(self.job, name)()
            except Unavailable:
                continue
            except KVError, asyncio.CancelledError:
                self.is_unsettled |= self in self.model.excuses
                raise
            if name == "retry":
                self.model.excuses.discard(self)


class QueueMachine(WorkersMachine):
    PLACES = f"{PREFIX}idle-place:"

    def __init__(self):
        super().__init__()
        self.models = {}
        self.taken = []
        self.letters = []
        self.make = partial(recipes.queue, name="q", ttl=TTL_S, pause=0.05)

    @initialize(attempts=st.sampled_from([1, 2]), jobs=st.sampled_from([3, 1]))
    def create(self, attempts, jobs):
        self.make = partial(self.make, attempts=attempts)
        self.queues = [self.make(worker.db) for worker in self.workers]
        for _ in range(jobs):
            self.put(worker=0, way="plain", fault=None)

    @rule(worker=workers, way=st.sampled_from(["plain", "delayed", "tx", "large"]), fault=faults)
    def put(self, worker, way, fault):
        async def call():
            sizes = [len(self.models) + 1 + (PART_BYTES if way == "large" else 0)]
            if way == "tx":  # the second job gets its number at the commit
                sizes.append(sizes[0] + 1)
            self.models |= {size: JobModel(excuses={"put"}) for size in sizes}
            queue = self.queues[worker]

            async def put_all(tx):
                for size in sizes:
                    await queue.put(bytes(size), tx=tx)

            if way == "tx":
                await queue.client.transact(put_all)
            else:
                await queue.put(bytes(sizes[0]), delay=0.5 if way == "delayed" else 0)
            for size in sizes:
                self.models[size].excuses.remove("put")

        self.start(worker, call, fault)

    @rule(worker=workers, timeout=timeouts, fault=faults, calls=job_calls, later_fault=faults)
    def take(self, worker, timeout, fault, calls, later_fault):
        async def call():
            job = await self.queues[worker].take(timeout)
            model = self.models[len(job.value)]
            self.taken.append(Taken(worker, self.workers[worker].db, await job.__aenter__(), model))

        self.start(worker, call, fault)
        if self.taken:
            self.use_job(0, calls, later_fault)

    @precondition(lambda self: self.taken)
    @rule(age=recent, calls=job_calls, fault=faults)
    def use_job(self, age, calls, fault):
        taken = self.taken[-1 - age % len(self.taken)]
        self.start(taken.worker, partial(taken.run, calls), fault)

    @rule(worker=workers, fault=faults, calls=letter_calls, later_fault=faults)
    def list_failed(self, worker, fault, calls, later_fault):
        async def call():
            await self.queues[worker].waiting()
            async for job in self.queues[worker].failed():
                assert job.value is not None, "a dead letter has lost its value"
                self.letters.append(Letter(worker, job, self.models[len(job.value)]))

        self.start(worker, call, fault)
        if self.letters:
            self.use_letter(0, calls, later_fault)

    @precondition(lambda self: self.letters)
    @rule(age=recent, calls=letter_calls, fault=faults)
    def use_letter(self, age, calls, fault):
        letter = self.letters[-1 - age % len(self.letters)]
        self.start(letter.worker, partial(letter.run, calls), fault)

    @invariant()
    def each_job_exists_once(self):
        # Calls go on during the scan, so a claim must hold both before and after it.
        finished = {size for size, model in self.models.items() if model.is_finished}
        expected = {size for size, model in self.models.items() if not model.excuses}
        stored = self.stored("")
        copies = Counter(
            len(value) if isinstance(value, bytes) else value.size
            for key, value in stored.items()
            if key.startswith((f"{PREFIX}job:", f"{PREFIX}failed:"))
        )
        for size, model in self.models.items():
            assert copies[size] or model.excuses or size not in expected, "a job is lost"
            if not model.may_be_doubled:
                ends = max(size in finished, stored.get(f"effects:{size}", 0))
                assert copies[size] + ends <= 1, "a job exists twice"

    def check_served(self):
        for number in range(len(self.workers)):
            self.models[1_000 + number] = JobModel()
            self.cluster.call(self.make(self.db).put(bytes(1_000 + number)))  # ends each `take`
        self.finish_calls()
        for taken in self.taken:
            if not taken.has_ended:
                self.start(taken.worker, partial(taken.run, ["give_back"]))
                self.finish_calls()
        self.cluster.pass_time(TTL_S)
        assert not any(taken.job.is_held for taken in self.taken), "an ended job stays held"
        self.each_job_exists_once()
        served = self.cluster.call(self._drain())
        assert served >= {size for size, model in self.models.items() if not model.excuses}
        left = {key.split(":")[2] for key in self.stored(PREFIX)}
        assert not left & {"job", "failed", "error"}

    async def _drain(self):
        queue = self.make(self.db)
        served = set()
        while True:
            async for failed in queue.failed():
                await failed.retry()
            if not await queue.waiting():
                return served
            with suppress(recipes.NotAcquired):
                async with await queue.take(TTL_S) as job:
                    served.add(len(job.value))
