"""The workloads of `tests.simulation.workloads.phantoms` on a real cluster, in their own process.

They run under a tag and without one. Each worker of a root has its own client, because the
competing transactions of one client wait for each other.
"""

import asyncio
from contextlib import AsyncExitStack
from itertools import cycle
from random import Random

import kvstore
from tests.nemesis.clients import ERRORS_MAX, TIMEOUTS
from tests.simulation.workloads.phantoms import ROOTS, WORKLOADS, Phantoms, Worker

WORKERS = 3
PAUSE_S = 0.05
CALM_TIMEOUT_S = 60.0


def read_state(db):
    """Return all keys and values of the workloads, from a cluster or a backup."""
    return {key: value for root in ROOTS for key, value in db.scan(root, ordered=True)}


def run_workers(url, seed, stop, totals, errors):
    """Work until `stop` is set, and put what the workers found into a queue.

    ``totals`` count the finished operations below each root.
    """
    for fault in asyncio.run(_run(url, seed, stop, totals))[:ERRORS_MAX]:
        errors.put(fault)


async def _run(url, seed, stop, totals):
    faults = []

    async def run_below(root, total):
        shared = Phantoms(root, faults)
        await shared.open(clients[0], CALM_TIMEOUT_S)
        workers = [
            Worker(db, number, Random(f"{seed} worker {root}{number}"), shared)
            for number, db in enumerate(clients)
        ]
        workloads = cycle(WORKLOADS)
        while not stop.is_set():
            workload = next(workloads)  # all begin the same one together, so that they meet
            await asyncio.gather(*(worker.work(workload) for worker in workers))
            total.value = shared.finished
            await asyncio.sleep(PAUSE_S)
        await shared.close(clients[0], CALM_TIMEOUT_S)

    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(kvstore.connect_async(url, timeout=max(TIMEOUTS)))
            for _ in range(WORKERS)
        ]
        await asyncio.gather(*map(run_below, ROOTS, totals))
    return faults
