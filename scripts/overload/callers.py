"""The clients of the overload benchmark: ``callers.py WORKLOAD AMOUNT URL HTTP_ADDRESS``.

This program also runs with an earlier release, so it uses only the public interface. It prints a
line when it has connected, waits for a line of input, does its work, and prints figures as JSON.
"""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager
from itertools import count
from typing import TYPE_CHECKING, Final

import kvstore

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterator

    _Call = Callable[["Tally", kvstore.AsyncClient, int], Coroutine[None, None, None]]

VALUE: Final = b"x" * 100
CLIENTS: Final = 16
LOAD_S: Final = 11
FILLING_S: Final = 5
"""The rate of successes leaves out this time, in which the queues fill."""
RECOVERY_S: Final = 5
LATER_PUTS: Final = 64
BATCH_KEYS: Final = 20

BURST_TIMEOUT_S: Final = 60
BURST_THREADS: Final = 768
HTTP_WRITERS: Final = 2_500
KEYS_PER_CALL: Final = 3_000

Figures = dict[str, float]


class Tally:
    """The outcomes of calls, each with the time at which it ended. Thread-safe."""

    def __init__(self) -> None:
        self._begun = time.monotonic()
        self._successes: list[float] = []
        self.errors: list[type[Exception]] = []

    def elapsed_s(self) -> float:
        """Return the seconds since the load began."""
        return time.monotonic() - self._begun

    @contextmanager
    def call(self) -> Iterator[None]:
        """Record the outcome of the call in the block."""
        try:
            yield
        except kvstore.PartialFailure as failure:
            self.errors.append(type(next(iter(failure.errors.values()))))
        except kvstore.KVError as error:
            self.errors.append(type(error))
        else:
            self._successes.append(self.elapsed_s())

    def of_burst(self) -> Figures:
        """Return the figures of a fixed amount of work."""
        return {"failed calls": len(self.errors), "seconds": self.elapsed_s()}

    def of_lasting_load(self, later: Tally) -> Figures:
        """Return the figures of an overload, and of the calls after it."""
        served = sum(FILLING_S < at < LOAD_S for at in self._successes)
        calls = len(self._successes) + len(self.errors)
        return {
            "successes a second": served / (LOAD_S - FILLING_S),
            "unknown outcomes, %": 100 * self.errors.count(kvstore.OutcomeUnknown) / calls,
            "failures afterwards": len(later.errors),
        }


def _await_start() -> Tally:
    input("connected\n")
    return Tally()


async def _put(tally: Tally, db: kvstore.AsyncClient, number: int) -> None:
    with tally.call():
        await db.put(f"key:{number}", VALUE)


async def _put_batch(tally: Tally, db: kvstore.AsyncClient, number: int) -> None:
    with tally.call():
        await db.put_many({f"key:{number}:{n}": VALUE for n in range(BATCH_KEYS)})


def _blocking_put(tally: Tally, db: kvstore.Client, number: int) -> None:
    with tally.call():
        db.put(f"key:{number}", VALUE)


def _first_items() -> dict[str, int]:
    """Return keys whose write connects a client to every node."""
    return {f"first:{number}": 1 for number in range(32)}


def _blocking_clients(url: str, threads: int, timeout: float | None) -> list[kvstore.Client]:
    """Return so many clients that no thread has to wait for a connection."""
    clients = [kvstore.connect(url, timeout=timeout) for _ in range(threads // 16)]
    for db in clients:
        db.put_many(_first_items(), timeout=BURST_TIMEOUT_S)
    return clients


async def _async_client(
    stack: AsyncExitStack, url: str, timeout: float | None
) -> kvstore.AsyncClient:
    db = await stack.enter_async_context(kvstore.connect_async(url, timeout=timeout))
    await db.put_many(_first_items(), timeout=BURST_TIMEOUT_S)
    return db


async def steady_tasks(url: str, rate: int, call: _Call) -> Figures:
    """Start calls at a fixed rate, whether or not earlier ones have ended."""
    async with AsyncExitStack() as stack:
        clients = [await _async_client(stack, url, timeout=None) for _ in range(CLIENTS)]
        tally = _await_start()
        later = Tally()
        async with asyncio.TaskGroup() as puts:
            for number in range(rate * LOAD_S):
                if (early_s := number / rate - tally.elapsed_s()) > 0:
                    await asyncio.sleep(early_s)
                puts.create_task(call(tally, clients[number % CLIENTS], number))
            await asyncio.sleep(RECOVERY_S)
            for number in range(LATER_PUTS):
                puts.create_task(_put(later, clients[number % CLIENTS], number))
        return tally.of_lasting_load(later)


def steady_threads(url: str, threads: int) -> Figures:
    """Let each thread make one put after another."""
    clients = _blocking_clients(url, threads, timeout=None)
    numbers = count()
    tally = _await_start()

    def work(thread: int) -> None:
        while tally.elapsed_s() < LOAD_S:
            _blocking_put(tally, clients[thread % len(clients)], next(numbers))

    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(work, range(threads)))
        time.sleep(max(0.0, LOAD_S + RECOVERY_S - tally.elapsed_s()))
        later = Tally()
        list(pool.map(lambda db: _blocking_put(later, db, next(numbers)), clients))
    return tally.of_lasting_load(later)


async def burst_of_tasks(url: str, puts: int, client_count: int) -> Figures:
    """Start all puts at once."""
    async with AsyncExitStack() as stack:
        clients = [await _async_client(stack, url, BURST_TIMEOUT_S) for _ in range(client_count)]
        tally = _await_start()
        await asyncio.gather(*(_put(tally, clients[n % client_count], n) for n in range(puts)))
        return tally.of_burst()


def burst_of_threads(url: str, puts: int) -> Figures:
    """Share the puts among many threads."""
    clients = _blocking_clients(url, BURST_THREADS, BURST_TIMEOUT_S)
    tally = _await_start()
    with ThreadPoolExecutor(BURST_THREADS) as pool:
        list(pool.map(lambda n: _blocking_put(tally, clients[n % len(clients)], n), range(puts)))
    return tally.of_burst()


async def _write_over_http(address: str, number: int) -> None:
    """Keep one put in progress for ever, also across a restart of the node."""
    host, _, port = address.rpartition(":")
    request = f"PUT /v1/kv/http:{number} HTTP/1.1\r\nHost: {address}\r\n"
    request += "Content-Type: application/json\r\nContent-Length: 1\r\n\r\n1"
    while True:
        try:
            reader, writer = await asyncio.open_connection(host, int(port))
            while True:
                writer.write(request.encode())
                await reader.readuntil(b"HTTP/1.1 ")
                if await reader.readexactly(1) != b"2":
                    await asyncio.sleep(0.2)
        except (OSError, EOFError):
            await asyncio.sleep(0.5)


async def put_many_beside_http(url: str, calls: int, http_address: str) -> Figures:
    """Call `put_many` repeatedly, while HTTP clients keep a node's queue full."""
    async with (
        kvstore.connect_async(url, timeout=BURST_TIMEOUT_S) as db,
        asyncio.TaskGroup() as tasks,
    ):
        await db.put_many(_first_items())
        tally = _await_start()
        writers = [
            tasks.create_task(_write_over_http(http_address, n)) for n in range(HTTP_WRITERS)
        ]
        for call in range(calls):
            with tally.call():
                await db.put_many({f"key:{call}:{n}": VALUE for n in range(KEYS_PER_CALL)})
        for writer in writers:
            writer.cancel()
        return tally.of_burst()


def main(workload: str, amount: str, url: str, http_address: str) -> None:
    """Run one workload, and print its figures."""
    logging.disable()
    gc.disable()  # with so many tasks, collections would take much of the clients' core
    match workload:
        case "steady tasks":
            figures = asyncio.run(steady_tasks(url, int(amount), _put))
        case "steady batches":
            figures = asyncio.run(steady_tasks(url, int(amount), _put_batch))
        case "steady threads":
            figures = steady_threads(url, int(amount))
        case "tasks":
            figures = asyncio.run(burst_of_tasks(url, int(amount), client_count=1))
        case "tasks of four clients":
            figures = asyncio.run(burst_of_tasks(url, int(amount), client_count=4))
        case "threads":
            figures = burst_of_threads(url, int(amount))
        case "put_many":
            figures = asyncio.run(put_many_beside_http(url, int(amount), http_address))
        case _:
            sys.exit(f"there is no workload {workload!r}")
    sys.stdout.write(json.dumps(figures))


if __name__ == "__main__":
    main(*sys.argv[1:])
