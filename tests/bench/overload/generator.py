"""Generate one part of a load: ``python -m tests.bench.overload.generator CASE ADDRESS``.

It prints a line when it has connected, waits for a line of input, makes its calls, and prints
another line and then its `Record`. The case and the record are JSON.
"""

import asyncio
import gc
import logging
import os
import resource
import sys
import time
from collections.abc import Coroutine
from contextlib import AsyncExitStack
from itertools import count
from statistics import median
from typing import Final, NamedTuple

import msgspec

from tests.bench.overload.callers import CONNECT, Caller, Outcome
from tests.bench.overload.cases import Case, Figures, LightFigures

GENERATORS: Final = 2
"""The processes that share a load. A single one falls behind at the highest rates."""
TIMEOUT_S: Final = 5
BURST_TIMEOUT_S: Final = 60
RECOVERY_S: Final = 2
LATER_PUTS: Final = 64
FIRST_PUTS: Final = 16
"""These connect a client to every node before the load begins."""
TICK_S: Final = 0.002


class Call(NamedTuple):
    """A finished call. Its times are seconds since the load began."""

    began: float
    ended: float
    outcome: Outcome


class Record(NamedTuple):
    """The calls of one generator during and after the load, and its longest lag."""

    calls: list[Call]
    later: list[Call]
    lag_s: float
    light: dict[str, LightFigures]
    """The figures of each light caller that ran in this process."""


class Load:
    """Makes calls on new keys with one client after another, and records them."""

    def __init__(self, clients: list[Caller], prefix: str, keys_per_call: int = 1) -> None:
        self._clients = clients
        self._prefix = f"{prefix}:{os.getpid()}"
        self._keys_per_call = keys_per_call
        self._numbers = count()
        self._begun = time.monotonic()
        self.calls: list[Call] = []
        self.lag_s = 0.0

    async def closed_loop(self, tasks: int, seconds: float) -> None:
        """Let each task make one call after another."""

        async def repeat(client: int) -> None:
            while self._now() < seconds:
                await self._call(client)

        await asyncio.gather(*map(repeat, range(tasks)))

    async def open_loop(self, rate: float, seconds: float, after_s: float = 0) -> None:
        """Begin calls at a fixed rate, whether or not earlier ones have ended."""

        async def call(client: int, due: float) -> None:
            self.lag_s = max(self.lag_s, self._now() - due)
            await self._call(client)

        async with asyncio.TaskGroup() as tasks:
            for number in range(round(rate * seconds)):
                due = after_s + number / rate
                if (early_s := due - self._now()) > 0:
                    await asyncio.sleep(max(early_s, TICK_S))
                tasks.create_task(call(number, due))

    async def burst(self, calls: int) -> None:
        """Begin all calls at once."""
        await asyncio.gather(*map(self._call, range(calls)))

    async def _call(self, client: int) -> None:
        number = next(self._numbers)
        keys = [f"{self._prefix}:{number}:{n}" for n in range(self._keys_per_call)]
        began = self._now()
        outcome = await self._clients[client % len(self._clients)](keys)
        self.calls.append(Call(began, self._now(), outcome))

    def _now(self) -> float:
        return time.monotonic() - self._begun


def figures_of(case: Case, records: list[Record]) -> Figures:
    """Summarise the records of all generators."""
    calls = [call for record in records for call in record.calls]
    later = [call for record in records for call in record.later]
    half_s = case.seconds / 2
    latencies_s = [
        call.ended - call.began
        for call in calls
        if call.outcome == "success" and half_s < call.ended <= case.seconds
    ]
    return Figures(
        offered_per_s=case.rate,
        successes_per_s=len(latencies_s) / half_s,
        median_s=median(latencies_s) if latencies_s else None,
        calls=len(calls),
        failed=sum(call.outcome != "success" for call in calls),
        unknown=sum(call.outcome == "unknown" for call in calls),
        later_calls=len(later),
        later_failed=sum(call.outcome != "success" for call in later),
        seconds=max(call.ended for call in calls),
        lag_s=max(record.lag_s for record in records),
    )


async def _generate(case: Case, address: str) -> None:
    timeout_s = BURST_TIMEOUT_S if case.burst else TIMEOUT_S
    connect = CONNECT[case.calls]
    async with AsyncExitStack() as stack:
        clients = [
            await connect(stack, address, timeout_s) for _ in range(case.clients // GENERATORS)
        ]
        for client in clients:
            await Load([client], "first").burst(FIRST_PUTS)
        await wait_for_start()
        load = Load(clients, "key", case.keys_per_call)
        later = Load(clients, "later")
        if case.burst:
            await load.burst(case.burst // GENERATORS)
        elif case.tasks:
            await load.closed_loop(case.tasks // GENERATORS, case.seconds)
        else:
            await asyncio.gather(
                load.open_loop(case.rate / GENERATORS, case.seconds),
                later.open_loop(
                    LATER_PUTS / GENERATORS, seconds=1, after_s=case.seconds + RECOVERY_S
                ),
            )
        print_record(Record(load.calls, later.calls, max(load.lag_s, later.lag_s), light={}))


async def wait_for_start() -> None:
    """Report that the clients have connected, and wait for the line that starts the load."""
    await asyncio.to_thread(input, "connected\n")


def print_record(record: Record) -> None:
    """Report that the load has ended, and print its record."""
    sys.stdout.buffer.write(b"done\n" + msgspec.json.encode(record) + b"\n")
    sys.stdout.flush()


def run_generator(generate: Coroutine[None, None, None]) -> None:
    """Prepare this process for generating load, and run the coroutine."""
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    os.nice(3)  # the nodes must get their whole quota
    logging.disable()
    gc.disable()  # with so many tasks, collections would take much of the generator's core
    asyncio.run(generate)


if __name__ == "__main__":
    run_generator(_generate(msgspec.json.decode(sys.argv[1], type=Case), sys.argv[2]))
