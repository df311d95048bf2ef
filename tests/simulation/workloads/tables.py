"""A workload for tables: writers with marks, a builder that is often interrupted, and an intruder.

The writers declare only the unique index on `email`. The builder adds and drops other indexes, and
creates new tables. In every snapshot, a ready index must have exactly the entries of the records.
Once the `build` of a table has returned, no plain write to it may be stored, by any node.
"""

import asyncio
from collections import Counter
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from types import SimpleNamespace
from unittest.mock import patch

from kvstore import BadRequest, InTable, OutcomeUnknown, PartialFailure, recipes
from kvstore.recipes import Duplicate, IndexNotReady
from tests.simulation.runtime.process_loop import Violation
from tests.simulation.search.plan import rng_of
from tests.simulation.workloads.across_slots import CALM_TIMEOUT_S
from tests.simulation.workloads.keys import REFUSALS

FAILURES = (OutcomeUnknown, PartialFailure, *REFUSALS)
WRITERS = 2
IDS = 12
TIMEOUT_S = 2.0
PAUSE_S = 0.3
BUILD_S_MAX = 8.0


@dataclass
class User:
    id: int
    email: str
    city: str
    badge: int | None


def users(db, unique=(), index=()):
    return recipes.table(db, "user", type=User, unique=["email", *unique], index=index)


def faults_of(stored):
    """Compare a snapshot's ready indexes with its records, without the table's own code."""
    records = {key[5:]: value for key, value in stored.items() if key.startswith("user:")}
    for index in stored["user.table"]["indexes"]:
        if index["ready"]:
            field = index["name"]
            prefix = f"user.index:{field}:{index['random']}:"
            entries = [(key, holder) for key, holder in stored.items() if key.startswith(prefix)]
            values = {at: each[field] for at, each in records.items() if each[field] is not None}
            if sorted(holder for _, holder in entries) != sorted(values):
                yield f"the index {field} has {entries} for {values}"
            elif any(f"s{values[at]}," not in key for key, at in entries if field != "badge"):
                yield f"the index {field} has outdated entries: {entries} for {values}"
            if index["unique"] and len({*values.values()}) < len(values):
                yield f"the unique index {field} has duplicates: {values}"


class Tables:
    """The clients of this workload, and what they know."""

    def __init__(self, world):
        self._world = world
        self._rng = rng_of(world.seed, "tables")
        self._built = ["user"]
        self.counts = Counter()
        self.closing_state = {}
        self.stopping = False

    @contextmanager
    def seeded(self):
        """Draw the random part of an index's name from the seed, because it chooses slots."""
        secrets = SimpleNamespace(token_hex=lambda size: self._rng.randbytes(size).hex())
        with patch("kvstore.recipes.aio.table_builder.secrets", secrets):
            yield

    async def open(self, db):
        while True:
            with suppress(*FAILURES):  # this client may have a very short timeout
                return await users(db).build()

    def start(self):
        """Start each role in a process of its own, and return their tasks."""
        tasks = []
        roles = [*[self._write] * WRITERS, self._build, self._audit]
        for number, role in enumerate(roles, 700):
            caller = self._world.new_caller(number, TIMEOUT_S, balanced=self._world.plan.balanced)
            tasks.append(caller.process.spawn(self._repeat(role, caller.client)))
        return tasks

    async def close(self, db):
        await self._audit(db, timeout=CALM_TIMEOUT_S)
        for prefix in "user", "table":
            pairs = db.scan(prefix, timeout=CALM_TIMEOUT_S)
            self.closing_state |= {key: value async for key, value in pairs}
        if keys := [key for key in self.closing_state if ":plain" in key]:
            raise Violation(f"table: a plain write has stored {keys}")

    async def _repeat(self, role, db):
        while not self.stopping:
            with suppress(Duplicate, IndexNotReady, *FAILURES):
                await role(db)
            await asyncio.sleep(PAUSE_S * self._rng.random())

    def _user(self, number):
        choice = self._rng.choice
        badge = choice([None, None, number, number, number, 0])  # sometimes a duplicate
        return User(number, f"e{choice(range(2 * IDS))}", choice(["Rome", "Oslo", "Bern"]), badge)

    async def _write(self, db):
        table, new = users(db), self._user(self._rng.randrange(IDS))
        match self._rng.randrange(8):
            case 0:
                await table.delete(new.id)
            case 1:
                await table.insert(new)
            case 2:
                await table.put_many([new, self._user((new.id + 1) % IDS)])
            case 3:
                await db.transact(lambda tx: table.put(new, tx=tx))
            case 4:
                await self._intrude(db)
            case _:
                await table.update(new.id, lambda old: replace(old, city=new.city))
        self.counts["writes"] += 1

    async def _intrude(self, db):
        name = self._rng.choice([self._built[-1], self._rng.choice(self._built)])
        with suppress(InTable):
            await db.put(f"{name}:plain{self._rng.randrange(100)}", 1)
            raise Violation(f"table: a plain write to {name} was acknowledged")

    async def _build(self, db):
        """Do one task, and sometimes stop in its middle, as a killed builder does."""
        rng = self._rng
        is_killed = rng.random() < 0.3
        with suppress(TimeoutError):
            async with asyncio.timeout(0.05 * rng.random() if is_killed else BUILD_S_MAX):
                match rng.randrange(3):
                    case 0:
                        name = f"table{rng.getrandbits(32)}"
                        await recipes.table(db, name, type=User, index=["city"]).build()
                        self._built.append(name)
                        await asyncio.gather(*(self._intrude_once(db) for _ in range(4)))
                    case 1:
                        await self._build_again(db, "city", index=["city"])
                    case 2:
                        await self._build_again(db, "badge", unique=["badge"])
                self.counts["builds"] += 1
        await asyncio.sleep(1.5 * rng.random())

    async def _intrude_once(self, db):
        with suppress(*FAILURES):
            await self._intrude(db)

    async def _build_again(self, db, name, **declared):
        definition = await db.get("user.table")
        if any(index["name"] == name and index["ready"] for index in definition["indexes"]):
            with suppress(BadRequest):
                await users(db).drop(name)
            await asyncio.sleep(2 * self._rng.random())  # the writers learn marks without it
        await users(db, **declared).build()

    async def _audit(self, db, timeout=None):
        stored = dict(await db.transact(lambda tx: tx.scan("user"), timeout=timeout))
        for fault in faults_of(stored):
            raise Violation(f"table: {fault}")
        self.counts["audits"] += 1
        await asyncio.sleep(PAUSE_S)
