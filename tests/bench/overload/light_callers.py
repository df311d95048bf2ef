"""The light callers of a mixture, as a program with the arguments ``CASE URL HTTP_URL``.

All four run beside the same heavy load, which keeps the benchmark short. Together they ask for a
small part of what the node can serve. As in a typical service, the asyncio caller and the holder of
the lock share one client. The input and output are those of `generator`.
"""

import asyncio
import sys
from contextlib import AsyncExitStack
from typing import Final

import msgspec

import kvstore
from tests.bench.common.figures import percentile
from tests.bench.overload.callers import CONNECT, lock_holder, reader, writer
from tests.bench.overload.cases import Case, LightFigures
from tests.bench.overload.generator import (
    TIMEOUT_S,
    Call,
    Load,
    Record,
    print_record,
    run_generator,
    wait_for_start,
)

CALLS_PER_S: Final = {"asyncio": 100, "blocking": 10, "HTTP": 10, "lock holder": 5}
START_S: Final = 2
"""The light calls begin this long after the heavy load, when the queues have filled."""


def light_figures_of(calls: list[Call]) -> LightFigures:
    """Summarise the calls of one light caller."""
    failed = sum(call.outcome != "success" for call in calls)
    latencies_s = sorted(call.ended - call.began for call in calls)
    return LightFigures(100 * failed / len(calls), percentile(latencies_s, 99))


async def _generate(case: Case, url: str, http_url: str) -> None:
    async with AsyncExitStack() as stack:
        db = await stack.enter_async_context(kvstore.connect_async(url, timeout=TIMEOUT_S))
        callers = {
            "asyncio": writer(db),
            "blocking": await CONNECT["blocking puts"](stack, url, TIMEOUT_S),
            "HTTP": await CONNECT["HTTP puts"](stack, http_url, TIMEOUT_S),
            "lock holder": await lock_holder(db, ttl_s=TIMEOUT_S),
        }
        for caller in callers.values():
            await caller(["first"])
        await wait_for_start()
        heavy = Load([reader(db)], "key", case.keys_per_call)
        light = {name: Load([caller], name) for name, caller in callers.items()}
        async with asyncio.TaskGroup() as tasks:
            if case.uses_light_client:
                tasks.create_task(heavy.closed_loop(case.tasks, case.seconds))
            for name, load in light.items():
                seconds = case.seconds - START_S
                tasks.create_task(load.open_loop(CALLS_PER_S[name], seconds, after_s=START_S))
        figures = {name: light_figures_of(load.calls) for name, load in light.items()}
        lag_s = max(load.lag_s for load in light.values())
        print_record(Record(heavy.calls, later=[], lag_s=lag_s, light=figures))


if __name__ == "__main__":
    run_generator(_generate(msgspec.json.decode(sys.argv[1], type=Case), *sys.argv[2:]))
