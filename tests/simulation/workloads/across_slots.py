"""The work of simulated clients that use transactions across slots.

They mix batches and transactions with plain gets, puts, deletes and scans of the same few keys,
some of which expire. All of that goes into one history, which must be linearizable. A transaction
is recorded as several operations: the reads of each run of its function, which must be of one
moment even if the run fails, and the commit.

They are also the tellers of a bank without a tag (`tests.simulation.workloads.bank`), and in some
seeds the workers of `tests.simulation.workloads.phantoms`.
"""

import asyncio
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

from kvstore.client.aio import AsyncClient
from kvstore.errors import OutcomeUnknown, VersionConflict
from tests.simulation.checkers.linearizability import Batch, Conflicted, Delete, Event, Get, Put
from tests.simulation.runtime.machines import Caller
from tests.simulation.runtime.process_loop import Violation
from tests.simulation.search.plan import Plan
from tests.simulation.workloads.bank import TOTAL, Teller, accounts_of, faults_of
from tests.simulation.workloads.keys import EPOCH_S, REFUSALS, TTL_S, History, WorkloadClient
from tests.simulation.workloads.phantoms import WORKLOADS, Phantoms, Worker

KEY_PREFIX = "shared"
BURST_OPERATIONS = 5
CONCURRENT_BATCHES = 4
WIDE_KEYS = 6
CALM_TIMEOUT_S = 20.0


class Bank:
    """The tellers of a bank without a tag, and what they and the backups have found wrong."""

    def __init__(self) -> None:
        self.tellers: list[Teller] = []
        self.faults: list[str] = []
        self.transfers: list[Event] = []
        """The acknowledged transfers, for observers. They are not part of the history."""
        self.closing_state: dict[str, Any] = {}

    async def open(self, db: AsyncClient) -> None:
        """Pay in the total with a plain put, so that the first transaction may meet faults."""
        await db.put(accounts_of("")[0], TOTAL, timeout=CALM_TIMEOUT_S)

    async def close(self, db: AsyncClient) -> None:
        """Check all accounts, and rewrite them in one transaction: no key may still be locked."""
        keys = [*accounts_of(""), *(teller.count_key for teller in self.tellers)]

        async def rewrite(tx: Any) -> dict[str, Any]:
            state: dict[str, Any] = await tx.get_many(keys)
            for key, value in state.items():
                tx.put(key, value)
            return state

        self.closing_state = await db.transact(rewrite, timeout=CALM_TIMEOUT_S)
        self.faults += faults_of(self.closing_state, tag="")
        for teller in self.tellers:
            teller.check_count(self.closing_state.get(teller.count_key, 0))

    def check(self) -> None:
        """Raise a `Violation` if something was found wrong."""
        if self.faults:
            raise Violation(self.faults[0])


class TransactingClient(WorkloadClient):
    """A workload client whose keys have no tag, and who changes several of them at once."""

    def __init__(
        self,
        caller: Caller,
        history: History,
        number: int,
        plan: Plan,
        bank: Bank,
        phantoms: Phantoms,
        rng: Random,
    ) -> None:
        assert plan.transactions is not None
        super().__init__(
            caller,
            history,
            number,
            [str(n) for n in range(plan.transactions.keys)],
            plan.pause_seconds,
            list(plan.transactions.kinds),
            burst=BURST_OPERATIONS,
            round_seconds=plan.round_seconds,
            rng=rng,
        )
        if plan.transactions.is_contended:
            self._jitter_seconds = self._pause_seconds = plan.delay_seconds
        self._teller = Teller(caller.client, self._name, rng, bank.faults, tag="")
        bank.tellers.append(self._teller)
        self._bank = bank
        self._actions |= {
            "span": self._spanning_batch,
            "transact": self._transact,
            "snapshot": self._read_together,
            "bank": self._serve,
            "burst": self._concurrent_batches,
            "wide": self._wide_batch,
            "range": self._scan_and_write,
        }
        self._worker = Worker(caller.client, self._name, rng, phantoms)
        self._actions |= {name: partial(self._work, name) for name in WORKLOADS}

    def _present(self, name: str) -> str:
        return f"{KEY_PREFIX}{self._history.now // EPOCH_S:.0f}:{name}"

    def _some_keys(self, fewest: int) -> list[str]:
        picked = self._rng.sample(self._keys, self._rng.randint(fewest, len(self._keys)))
        return [self._present(name) for name in picked]

    def _some_writes(self, keys: list[str], ttl: float | None) -> dict[str, Put | Delete]:
        rng = self._rng
        return {k: Put(self._value(), None, ttl) if rng.random() < 0.8 else Delete() for k in keys}

    def _some_ttl(self) -> float | None:
        return TTL_S if "ttl" in self._kinds and self._rng.random() < 0.3 else None

    async def _serve(self, _: str) -> None:
        began_at = self._history.now
        with suppress(OutcomeUnknown, *REFUSALS):
            if transfer := await self._teller.serve():
                key, _write = transfer.writes[0]
                event = Event(self._name, key, transfer, began=0, began_at=began_at, ended=0)
                self._bank.transfers.append(event)

    async def _work(self, workload: str, _: str) -> None:
        await self._worker.work(workload)

    async def _concurrent_batches(self, _: str) -> None:
        """Send several batches at once, on keys that are used only once."""
        stems = [f"{KEY_PREFIX}-once:{self._value()}" for _ in range(CONCURRENT_BATCHES)]
        await asyncio.gather(*(self._write_all([f"{stem}:a", f"{stem}:b"]) for stem in stems))

    async def _wide_batch(self, _: str) -> None:
        """Write all present keys, and enough others to lock most slots."""
        names = [*self._keys, *(f"wide{number}" for number in range(WIDE_KEYS))]
        await self._write_all([*map(self._present, names)])

    async def _write_all(self, keys: list[str]) -> None:
        values = dict.fromkeys(keys, self._value())

        async def call(operation_id: str | None) -> None:
            await self._client.batch(values, operation_id=operation_id)

        await self._observe(keys[0], Batch(tuple((key, Put(values[key])) for key in keys)), call)

    async def _spanning_batch(self, _: str) -> None:
        """Write some keys, on the condition that some are as they were read, and read one back."""
        rng, keys, ttl = self._rng, self._some_keys(2), self._some_ttl()
        writes = self._some_writes(keys[: rng.randint(1, len(keys))], ttl)
        read: dict[str, tuple[Any, str] | None] = {}
        for key in keys:
            if key not in writes or rng.random() < 0.3:
                at = len(self._history.events)
                await self._get(key)
                read[key] = self._history.events[at].answer

        async def call(operation_id: str | None) -> Conflicted | None:
            try:
                await self._client.batch(
                    {key: write.value for key, write in writes.items() if type(write) is Put},
                    deletes=[key for key, write in writes.items() if type(write) is Delete],
                    if_version={key: found[1] for key, found in read.items() if found},
                    if_absent=[key for key, found in read.items() if not found],
                    ttl=ttl,
                    operation_id=operation_id,
                )
            except VersionConflict:
                return Conflicted(None)
            return None

        reads = tuple((key, found and found[0]) for key, found in read.items())
        await self._observe(keys[0], Batch(tuple(writes.items()), reads), call)
        after = self._scan if "scan" in self._kinds and rng.random() < 0.3 else self._get
        await after(rng.choice(keys))

    async def _transact(self, _: str) -> None:
        await self._run_transaction(self._some_keys(1), self._some_keys(1))

    async def _read_together(self, _: str) -> None:
        await self._run_transaction(self._some_keys(2), [])

    async def _scan_and_write(self, _: str) -> None:
        keys = [*map(self._present, self._keys)]
        await self._run_transaction(keys, self._some_keys(0)[:2], prefix=self._present(""))

    async def _run_transaction(
        self, to_read: list[str], to_write: list[str], prefix: str = ""
    ) -> None:
        """Run and record a transaction. With a prefix, it reads its keys by a scan."""
        history, ttl = self._history, self._some_ttl()
        commits: list[Event] = []

        async def function(tx: Any) -> None:
            for earlier in commits:  # the function runs again only if they have not committed
                earlier.refused = True
            reading = history.begin(self._name, to_read[0], Get())
            reading.refused = True  # until it has an answer
            if prefix:
                found = dict(await tx.scan(prefix))
            elif self._rng.random() < 0.5:
                found = await tx.get_many(to_read)
            else:
                found = {key: await tx.get(key) for key in to_read}
            reads = tuple((key, found.get(key)) for key in to_read)
            reading.action, reading.refused = Batch((), reads), False
            history.end(reading, None)
            writes = self._some_writes(to_write, ttl)
            for key, write in writes.items():
                tx.put(key, write.value, ttl=ttl) if type(write) is Put else tx.delete(key)
            if writes:
                batch = Batch(tuple(writes.items()), reads)
                commits.append(history.begin(self._name, to_write[0], batch))

        operation_id, unsettled = None, None
        for _ in range(2):
            try:
                await self._client.transact(function, operation_id=operation_id)
            except OutcomeUnknown as unknown:
                operation_id, unsettled = unknown.operation_id, commits[-1]
                if self._rng.random() < 0.5:
                    continue
            except REFUSALS as refusal:
                if commits and commits[-1] is not unsettled:
                    commits[-1].refused, commits[-1].label = True, str(refusal)
            else:
                if commits:
                    history.end(commits[-1], None)
            return

    async def _scan(self, key: str) -> None:
        """Scan the present keys, most of whose slots have no other key with this prefix."""
        prefix = self._present("")
        begun = [self._history.begin(self._name, prefix + name, Get()) for name in self._keys]
        pairs = self._client.scan(prefix, ordered=self._rng.random() < 0.5)
        try:
            found = {name: value async for name, value in pairs}
        except REFUSALS:
            for event in begun:
                event.refused = True
            return
        for event in begun:
            value = found.get(event.key)
            self._history.end(event, None if value is None else (value, None))
