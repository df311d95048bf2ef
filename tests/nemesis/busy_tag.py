"""Counters under one tag, in a process of their own: one slot gets thousands of writes.

So its key log becomes long and is trimmed, and nodes that return get a difference in pages. Each
task has a counter of its own, and knows what each increment must return.
"""

import asyncio

import kvstore
from kvstore.errors import KVError, OutcomeUnknown
from tests.nemesis.clients import ERRORS_MAX, STOP_LOOK_S, TIMEOUTS

KEYS = [f"{{busy}}{number}" for number in range(32)]
PAUSE_S = 0.02


def run_counters(url, stop, total, errors):
    """Increment until `stop` is set, and put wrong results into a queue."""
    for fault in asyncio.run(_run(url, stop, total))[:ERRORS_MAX]:
        errors.put(fault)


async def _run(url, stop, total):
    faults = []

    async def count(key):
        value = unknown = 0
        while not stop.is_set():
            try:
                found = await db.incr(key)
            except OutcomeUnknown:
                unknown += 1
            except KVError:
                await asyncio.sleep(STOP_LOOK_S)
            else:
                others = found - value - 1
                if not 0 <= others <= unknown:
                    faults.append(f"{key} went from {value} to {found}, with {unknown} unknown")
                value, unknown = found, max(unknown - others, 0)
                total.value += 1
            await asyncio.sleep(PAUSE_S)

    async with kvstore.connect_async(url, timeout=max(TIMEOUTS)) as db:
        await asyncio.gather(*map(count, KEYS))
    return faults
