"""Closed loops that grow with the cluster, for real and for simulated nodes.

A node batches the calls that arrive while it works. With a fixed number of callers, a larger
cluster would only show the loss of that batching. So each node brings its own callers.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache
from operator import sub
from random import Random
from statistics import median
from typing import Final

import msgspec

from kvstore import AsyncClient, AsyncTransaction, keys, recipes
from kvstore.client.lowlevel import state_of
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.replication.indexed import SLOTS_MIN
from kvstore.recipes.tables.marks import KnownMarks
from tests.bench.common.loops import PhaseFailed
from tests.bench.speed.phases import VALUE

SLOT_COUNT: Final = 256
"""The default of a cluster."""
CLIENTS_PER_NODE: Final = 4
BATCH_KEYS: Final = 100
PAGE_KEYS: Final = 20
PAGE_STARTS: Final = 500
PREFIX: Final = "bench:"
KEYS: Final = [f"{PREFIX}{number:06}" for number in range(10_000)]
ACCOUNTS: Final = [f"account:{number}" for number in range(5_000)]

_MARKS: Final = KnownMarks()

START_S: Final = 0.01
"""The callers begin at random times within this one, so that they do not call in step."""
WARM_UP_S: Final = 0.05


@dataclass
class Member:
    """A record of the table."""

    id: int
    email: str
    rank: int


@cache
def _table(client: AsyncClient) -> recipes.AsyncTable[Member]:
    return recipes.table(client, "member", type=Member, unique=["email"], index=["rank"])


@dataclass(frozen=True)
class Caller:
    """A task that makes one call after another."""

    client: AsyncClient
    rng: Random
    accounts: list[str]
    """No other caller uses these, so that conflicts do not grow with the cluster."""

    async def get(self) -> None:
        """Read a key."""
        assert await self.client.get(self.rng.choice(KEYS)) == VALUE

    async def put(self) -> None:
        """Overwrite a key."""
        await self.client.put(self.rng.choice(KEYS), VALUE)

    async def put_many(self) -> None:
        """Overwrite a batch of keys."""
        await self.client.put_many(dict.fromkeys(self.rng.sample(KEYS, BATCH_KEYS), VALUE))

    async def transfer(self) -> None:
        """Move 1 between two accounts, in a transaction."""
        payer, payee = self.rng.sample(self.accounts, 2)

        async def pay(tx: AsyncTransaction) -> None:
            tx.put(payer, await tx.get(payer) - 1)
            tx.put(payee, await tx.get(payee) + 1)

        await self.client.transact(pay)

    async def update_record(self) -> None:
        """Change the indexed field of a table's record."""
        number = int(self.rng.choice(self.accounts).partition(":")[2])
        await _table(self.client).update(number, lambda old: replace(old, rank=old.rank + 1))

    async def insert_record(self) -> None:
        """Add a record to a table with a unique and a sorted index."""
        number = len(ACCOUNTS) + self.rng.getrandbits(62)
        await _table(self.client).insert(Member(number, f"{number}@example.org", 0))

    async def sorted_page(self) -> None:
        """Read a sorted page that has been read before."""
        await _read_page(self.client, self.rng.randrange(PAGE_STARTS))


@dataclass(frozen=True)
class Workload:
    """One kind of call, and the number of callers that keeps a node busy with it."""

    name: str
    call: Callable[[Caller], Awaitable[None]]
    callers_per_node: int


WITHOUT_INDEX: Final = (
    Workload("gets", Caller.get, callers_per_node=64),
    Workload("puts", Caller.put, callers_per_node=64),
    Workload("batches of puts", Caller.put_many, callers_per_node=2),
    Workload("transfers", Caller.transfer, callers_per_node=16),
    Workload("inserts into a table", Caller.insert_record, callers_per_node=16),
    Workload("updates in a table", Caller.update_record, callers_per_node=16),
)
WITH_INDEX: Final = (Workload("sorted pages", Caller.sorted_page, callers_per_node=2),)
"""These are measured apart from the others, with a ready ordered index if nodes would start one."""
WORKLOADS: Final = (*WITHOUT_INDEX, *WITH_INDEX)


def starts_index(nodes: int) -> bool:
    """Whether each node leads enough slots to start its ordered index after many pages."""
    return SLOT_COUNT // nodes >= SLOTS_MIN


class Plan(msgspec.Struct, frozen=True):
    """What to measure: each workload on clusters of these sizes."""

    sizes: list[int]
    rounds: int
    window_s: float


class Sample(msgspec.Struct, frozen=True):
    """What one cluster has done with one workload in one round."""

    workload: str
    nodes: int
    calls_per_s: float
    median_latency_s: float
    busy: float
    """The share of its core that the busiest node has used."""


class Load:
    """The callers of one workload on one cluster, measured from `begin` to `end`.

    All callers go on until each has passed `end`, so the load stays constant for every call that
    counts. A call counts with the part of its duration that lies in the window.
    """

    def __init__(
        self, workload: Workload, nodes: int, now: Callable[[], float], window_s: float, seed: int
    ) -> None:
        self.callers = workload.callers_per_node * nodes
        self.begin = now() + WARM_UP_S
        self.end = self.begin + window_s
        self._workload = workload
        self._nodes = nodes
        self._now = now
        self._seed = seed
        self._unfinished = set(range(self.callers))
        self._calls = 0.0
        self._latencies_s: list[float] = []

    async def keep_calling(self, client: AsyncClient, number: int) -> None:
        """Run the caller with this number, which is below `callers`."""
        caller = Caller(client, Random(f"{self._seed}:{number}"), ACCOUNTS[number :: self.callers])
        await asyncio.sleep(START_S * caller.rng.random())
        while self._unfinished:
            begun = self._now()
            await self._workload.call(caller)
            ended = self._now()
            if (overlap_s := min(ended, self.end) - max(begun, self.begin)) > 0:
                self._calls += overlap_s / (ended - begun)
                self._latencies_s.append(ended - begun)
            if ended >= self.end:
                self._unfinished.discard(number)

    def sample(self, cpu_before_s: Sequence[float], cpu_after_s: Sequence[float]) -> Sample:
        """Return the result, given each node's CPU time at `begin` and at `end`."""
        window_s = self.end - self.begin
        return Sample(
            workload=self._workload.name,
            nodes=self._nodes,
            calls_per_s=self._calls / window_s,
            median_latency_s=median(self._latencies_s),
            busy=max(map(sub, cpu_after_s, cpu_before_s)) / window_s,
        )


async def store_keys(client: AsyncClient) -> None:
    """Store the keys that the workloads use, and do what only a cluster's first calls do."""
    await client.put_many(dict.fromkeys(KEYS, VALUE))
    await client.put_many(dict.fromkeys(ACCOUNTS, 0))
    await _table(client).build()
    await _table(client).put_many(Member(n, f"{n}@example.org", 0) for n in range(len(ACCOUNTS)))
    ids = {slot_of(keys.join("member", n).encode(), SLOT_COUNT): n for n in range(len(ACCOUNTS))}
    for _ in "create the marks", "learn them":
        await asyncio.gather(*(_table(client).update(n, lambda old: old) for n in ids.values()))
    _MARKS.update(state_of(client, KnownMarks))
    for start in range(0, PAGE_STARTS + PAGE_KEYS, PAGE_KEYS // 2):
        await _read_page(client, start)


async def connect_to_all(client: AsyncClient, nodes: int) -> None:
    """Connect to each node, and take the marks that a client's first writes would learn."""
    await client.get(KEYS[0])  # fetches the routing table
    await client.get_many(KEYS[: 12 * nodes])
    state_of(client, KnownMarks).update(_MARKS)


async def check_total(client: AsyncClient) -> None:
    """Raise `PhaseFailed` unless the transfers have preserved the sum of the accounts."""
    balances = [*(await client.get_many(ACCOUNTS)).values()]
    if len(balances) != len(ACCOUNTS) or sum(balances) != 0:
        raise PhaseFailed(f"{len(balances):,} accounts hold {sum(balances):,} instead of 0")


async def _read_page(client: AsyncClient, start: int) -> None:
    rows = client.scan(PREFIX, ordered=True, start=KEYS[start], limit=PAGE_KEYS)
    assert len([row async for row in rows]) == PAGE_KEYS
