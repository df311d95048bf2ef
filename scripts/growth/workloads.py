"""The calls that clusters of every size receive.

A workload has a fixed number of calls instead of a duration, so all clusters do the same work. Each
caller waits for its answer before it calls again.
"""

from __future__ import annotations

import asyncio
import random
import time
from dataclasses import dataclass
from itertools import cycle, islice
from math import inf
from typing import TYPE_CHECKING, Final

from scripts.speed.phases import VALUE

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from kvstore import AsyncClient, AsyncTransaction

BATCH_KEYS: Final = 100
PAGE_KEYS: Final = 20
PREFIX: Final = "bench:"
KEYS: Final = [f"{PREFIX}{number:06}" for number in range(10_000)]
ACCOUNTS: Final = [f"account:{number}" for number in range(5_000)]


@dataclass(frozen=True)
class Workload:
    """One kind of call, made `calls` times by `callers` tasks."""

    name: str
    call: Callable[[AsyncClient], Awaitable[object]]
    calls: int
    callers: int = 64
    per_second: float = inf
    """Limit on the rate of all callers together."""

    async def run(self, clients: Sequence[AsyncClient]) -> None:
        """Make all calls, with the callers spread evenly over the clients."""
        begun = time.monotonic()
        due_times = (begun + number / self.per_second for number in range(self.calls))

        async def keep_calling(client: AsyncClient) -> None:
            for due in due_times:
                if (early_s := due - time.monotonic()) > 0:
                    await asyncio.sleep(early_s)
                await self.call(client)

        await asyncio.gather(*map(keep_calling, islice(cycle(clients), self.callers)))


async def store_keys(client: AsyncClient) -> None:
    """Store the keys that the workloads use."""
    await client.put_many(dict.fromkeys(KEYS, VALUE))
    await client.put_many(dict.fromkeys(ACCOUNTS, 0))


async def _get(client: AsyncClient) -> None:
    assert await client.get(random.choice(KEYS)) == VALUE


async def _put(client: AsyncClient) -> None:
    await client.put(random.choice(KEYS), VALUE)


async def _get_many(client: AsyncClient) -> None:
    assert len(await client.get_many(random.sample(KEYS, BATCH_KEYS))) == BATCH_KEYS


async def _put_many(client: AsyncClient) -> None:
    await client.put_many(dict.fromkeys(random.sample(KEYS, BATCH_KEYS), VALUE))


async def _transfer(client: AsyncClient) -> None:
    payer, payee = random.sample(ACCOUNTS, 2)

    async def pay(tx: AsyncTransaction) -> None:
        tx.put(payer, await tx.get(payer) - 1)
        tx.put(payee, await tx.get(payee) + 1)

    await client.transact(pay)


async def _sorted_page(client: AsyncClient) -> None:
    start = KEYS[random.randrange(len(KEYS) - PAGE_KEYS)]
    page = [row async for row in client.scan(PREFIX, ordered=True, start=start, limit=PAGE_KEYS)]
    assert len(page) == PAGE_KEYS


WORKLOADS: Final = (
    Workload("get, 500 a second", _get, calls=500, per_second=500),
    Workload("get, 64 callers", _get, calls=3_000),
    Workload("get, 1,024 callers", _get, calls=8_000, callers=1_024),
    Workload("get_many, 1 caller", _get_many, calls=40, callers=1),
    Workload("get_many, 16 callers", _get_many, calls=128, callers=16),
    Workload("sorted page, 16 callers", _sorted_page, calls=64, callers=16),
    Workload("put, 150 a second", _put, calls=150, per_second=150),
    Workload("put, 64 callers", _put, calls=800),
    Workload("put_many, 1 caller", _put_many, calls=12, callers=1),
    Workload("put_many, 4 callers", _put_many, calls=24, callers=4),
    Workload("transfer, 32 callers", _transfer, calls=128, callers=32),
)
"""Reads come first, so that they are not charged for the background work that follows writes."""
