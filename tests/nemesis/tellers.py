"""The tellers of `tests.simulation.bank` on a real cluster, in a process of their own."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

import kvstore
from tests.nemesis.clients import ERRORS_MAX, STOP_LOOK_SECONDS, TIMEOUTS
from tests.simulation.bank import ACCOUNTS, OPENING, PLANTS, Teller

TELLERS = 4
PAUSE_SECONDS = 0.1
KEYS = [*ACCOUNTS, *(f"{{bank}}count:{number}" for number in range(TELLERS))]


def run_tellers(url, seed, plant, stop, total, errors):
    """Run transactions until `stop` is set, and put what the tellers found into a queue."""
    if plant in PLANTS:
        PLANTS[plant](pytest.MonkeyPatch())
    for fault in asyncio.run(_run(url, seed, stop, total))[:ERRORS_MAX]:
        errors.put(fault)


async def _run(url, seed, stop, total):
    faults = []
    async with kvstore.connect_async(url, timeout=max(TIMEOUTS)) as db:
        await db.batch(OPENING, timeout=60)
        tellers = [Teller(db, n, Random(f"{seed} teller {n}"), faults) for n in range(TELLERS)]
        tasks = [asyncio.create_task(teller.run(PAUSE_SECONDS)) for teller in tellers]
        while not stop.is_set():
            await asyncio.sleep(STOP_LOOK_SECONDS)
            total.value = sum(teller.transfers + teller.audits for teller in tellers)
        for teller in tellers:
            teller.stopping = True
        await asyncio.gather(*tasks)
    return faults
