"""The tellers of `tests.simulation.workloads.bank` on a real cluster, in a process of their own.

There are two banks: the accounts of one share a tag, and those of the other lie in several slots.
"""

import asyncio
from random import Random

import pytest

import kvstore
from tests.nemesis.clients import ERRORS_MAX, STOP_LOOK_S, TIMEOUTS
from tests.simulation.workloads import bank

TELLERS = 4
PAUSE_S = 0.1
TAGS = (bank.TAG, "")
KEYS = [
    key
    for tag in TAGS
    for key in (*bank.accounts_of(tag), *(f"{tag}count:{number}" for number in range(TELLERS)))
]


def faults_of(balances):
    """Return what is wrong with the accounts of both banks."""
    return [fault for tag in TAGS for fault in bank.faults_of(balances, tag)]


def run_tellers(url, seed, plant, opened, stop, totals, errors):
    """Run transactions until `stop` is set, and put what the tellers found into a queue.

    ``opened`` is set when the banks have their money. ``totals`` count the transactions of each.
    """
    if plant in bank.PLANTS:
        bank.PLANTS[plant](pytest.MonkeyPatch())
    for fault in asyncio.run(_run(url, seed, opened, stop, totals))[:ERRORS_MAX]:
        errors.put(fault)


async def _run(url, seed, opened, stop, totals):
    faults = []

    async def run_bank(tag, total):
        tellers = [
            bank.Teller(db, number, Random(f"{seed} teller {tag}{number}"), faults, tag)
            for number in range(TELLERS)
        ]
        tasks = [asyncio.create_task(teller.run(PAUSE_S)) for teller in tellers]
        while not stop.is_set():
            await asyncio.sleep(STOP_LOOK_S)
            total.value = sum(teller.transfers + teller.audits for teller in tellers)
        for teller in tellers:
            teller.stopping = True
        await asyncio.gather(*tasks)

    async with kvstore.connect_async(url, timeout=max(TIMEOUTS)) as db:
        await db.batch({bank.accounts_of(tag)[0]: bank.TOTAL for tag in TAGS}, timeout=60)
        opened.set()
        await asyncio.gather(*map(run_bank, TAGS, totals))
    return faults
