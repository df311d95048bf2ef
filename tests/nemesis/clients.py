"""The clients of `make check PARTS=nemesis`: the simulated clients' operations on a real cluster.

There are three kinds of clients: asyncio, blocking and plain HTTP. A *cell* is a few keys and one
client of each kind that works on them. A cell has so few operations at a time that the checker can
search all their orders, while all cells together load the cluster. Each blocking client has its own
thread, with an event loop that only waits between operations.

The keys of a cell lie in different slots. Batches and transactions use the same keys as the
single-key operations, so the checker must find one order for all of them.
"""

import asyncio
import threading
import time
import traceback
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from multiprocessing.synchronize import Event as Flag
from pathlib import Path
from random import Random
from typing import Any, Final, Protocol, cast

import kvstore
from kvstore.client import AsyncClient, Client
from kvstore.errors import CorruptValue, KVError, OutcomeUnknown, PartialFailure
from tests.nemesis.http_client import HttpClient
from tests.nemesis.ledger import EPOCH_S, Files, Ledger
from tests.simulation.checkers.linearizability import Batch, Delete, Get, Put
from tests.simulation.runtime.machines import Caller
from tests.simulation.workloads.keys import REFUSALS, TTL_S, WorkloadClient

KINDS: Final = (
    *("put", "get", "get", "incr", "delete", "cas", "absent", "ttl", "touch", "batch", "many"),
    *("scan", "update", "mixed", "remove", "many", "many", "spread", "transact", "transact"),
)
BALANCED_KINDS: Final = (*KINDS, *8 * ("cas", "absent", "delete", "remove", "incr", "get"))
"""Behind a load balancer, most operations are writes whose answer changes if they are repeated."""

KEYS: Final = 6
MANY_KEYS: Final = 48
TIMEOUTS: Final = (2.0, 5.0, 5.0)
STOP_LOOK_S: Final = 0.1
ERRORS_MAX: Final = 20


class Total(Protocol):
    """A number that processes share."""

    value: int


@dataclass(frozen=True)
class ClientSettings:
    """The settings of a process with clients."""

    kind: str
    url: str
    http_addresses: list[str]
    clients: int
    seed: int
    directory: Path
    pause_seconds: float
    load_balancer_certs: Path | None = None
    """The folder with the HTTP clients' credentials, if their address is a load balancer's."""


class AwaitableClient:
    """A blocking client with the asyncio client's methods, for an event loop of its own."""

    def __init__(self, client: Client | HttpClient) -> None:
        self._client = client

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        method = getattr(self._client, name)

        async def call(*arguments: Any, **options: Any) -> Any:
            return method(*arguments, **options)

        return call


@dataclass(frozen=True)
class CallerStandIn:
    """The attributes of a simulated caller that `WorkloadClient` uses."""

    client: Any
    host: str
    rng: Random


class CellClient(WorkloadClient):
    """A simulated workload client with the keys of a cell and its history in files."""

    def __init__(
        self,
        caller: CallerStandIn,
        cell: int,
        files: Files,
        pause_seconds: float,
        listing: Callable[[str], Awaitable[dict[str, Any]]],
        kinds: tuple[str, ...] = KINDS,
    ) -> None:
        self.ledger = Ledger()
        names = [f"k{n}" for n in range(KEYS)]
        super().__init__(
            cast("Caller", caller), self.ledger, cell, names, pause_seconds, list(kinds)
        )
        self._cell = cell
        self._files = files
        self._listing = listing
        self._actions["scan"] = self._scan
        self._actions["spread"] = self._batch_across_slots
        # HTTP has no `transact`.
        self._actions["transact"] = (
            self._batch_across_slots if caller.host == "http" else self._transaction
        )
        self.errors: list[str] = []

    async def run(self) -> None:
        """Do operations until `stopping` is set, and keep the tracebacks of unexpected errors."""
        epoch = -1
        while not self.stopping:
            if epoch != (epoch := self._epoch()):
                self._versions.clear()
            try:
                name = self._present(self._rng.choice(self._keys))
                await self._actions[self._rng.choice(self._kinds)](name)
            except CorruptValue:  # this read found damage before the scrub
                for event in self.ledger.events:
                    event.refused = event.refused or isinstance(event.action, Get)
            except Exception:
                self.errors = [*self.errors, traceback.format_exc()][-ERRORS_MAX:]
            self._files.write(self.ledger.take())
            await asyncio.sleep(self._pause_seconds * 2 * self._rng.random())

    def _epoch(self) -> int:
        return int(self.ledger.now // EPOCH_S)

    def _present(self, name: str) -> str:
        """Return the key that currently has this name in this cell."""
        return f"{self._cell}/{name}@{self._epoch()}"

    async def _many(self, key: str) -> None:
        """Read or write many keys in one call; each key counts as an operation."""
        names = [self._present(f"m{n}") for n in range(MANY_KEYS)]
        picked = self._rng.sample(names, self._rng.randrange(2, MANY_KEYS))
        if self._rng.random() < 0.5:
            await self._get_many(picked)
            return
        await self._put_many({name: self._value() for name in picked})

    def _some_keys(self, least: int, most: int) -> list[str]:
        names = self._rng.sample(self._keys, self._rng.randint(least, most))
        return [self._present(name) for name in names]

    async def _batch_across_slots(self, key: str) -> None:
        """Delete one key of the cell, and write others, with or without a time to live."""
        gone, *names = self._some_keys(2, 4)
        ttl = self._rng.choice((None, None, TTL_S))
        values = {name: self._value() for name in names}
        puts = [(name, Put(value, None, ttl)) for name, value in values.items()]

        async def call(operation_id: str | None) -> None:
            await self._client.batch(values, deletes=[gone], ttl=ttl, operation_id=operation_id)

        await self._observe(gone, Batch(((gone, Delete()), *puts)), call)

    async def _transaction(self, key: str) -> None:
        """Read some keys of the cell, and write none or some, which need not be the same."""
        reads = self._some_keys(2, 4)
        values = {name: self._value() for name in self._some_keys(0, 2)}
        event = self.ledger.begin(self._name, reads[0], Get())

        def write(tx: Any, found: dict[str, Any]) -> None:
            seen = tuple((name, found.get(name)) for name in reads)
            puts = tuple((name, Put(value)) for name, value in values.items())
            event.action = Batch(puts, seen)  # only the last run can commit
            for name, value in values.items():
                tx.put(name, value)

        def blocking(tx: Any) -> None:
            write(tx, tx.get_many(reads))

        async def awaiting(tx: Any) -> None:
            write(tx, await tx.get_many(reads))

        is_blocking = isinstance(self._client, AwaitableClient)
        try:
            await self._client.transact(blocking if is_blocking else awaiting)
        except OutcomeUnknown:
            return
        except REFUSALS:
            event.refused = True
            return
        self.ledger.end(event, None)

    async def _scan(self, key: str) -> None:
        """List the keys of a tag, recorded as a read of each key at the same time."""
        tag = self._present(self._rng.choice(("x", "y")))
        prefix = f"{{{tag}}}"
        begun = [self.ledger.begin(self._name, f"{prefix}{n}", Get()) for n in range(3)]
        try:
            found = await self._listing(prefix)
        except (PartialFailure, *REFUSALS):
            for event in begun:
                event.refused = True
            return
        for event in begun:
            self.ledger.end(event, (found[event.key], None) if event.key in found else None)


def run_process(settings: ClientSettings, stop: Flag, total: Total, errors: Any) -> None:
    """Run the clients of one kind until `stop` is set, and put unexpected errors into a queue."""
    files = Files(settings.directory, settings.kind)
    try:
        if settings.kind == "async":
            found = asyncio.run(_run_async(settings, files, stop, total))
        else:
            found = _run_threads(settings, files, stop, total)
    finally:
        files.close()
        total.value = files.count
    for text in found:
        errors.put(f"{settings.kind}: {text}")


async def _run_async(settings: ClientSettings, files: Files, stop: Flag, total: Total) -> list[str]:
    workers = []
    async with AsyncExitStack() as stack:
        for cell in range(settings.clients):
            rng = Random(f"{settings.seed} {settings.kind} {cell}")
            made = kvstore.connect_async(settings.url, timeout=rng.choice(TIMEOUTS))
            client = await stack.enter_async_context(made)
            caller = CallerStandIn(client, settings.kind, rng)
            workers.append(
                CellClient(caller, cell, files, settings.pause_seconds, _async_listing(client))
            )
        tasks = [asyncio.create_task(worker.run()) for worker in workers]
        while not stop.is_set():
            await asyncio.sleep(STOP_LOOK_S)
            total.value = files.count
        for worker in workers:
            worker.stopping = True
        await asyncio.gather(*tasks)
    return [text for worker in workers for text in worker.errors]


def _async_listing(client: AsyncClient) -> Callable[[str], Awaitable[dict[str, Any]]]:
    async def listing(prefix: str) -> dict[str, Any]:
        return {key: value async for key, value in client.scan(prefix)}

    return listing


def _run_threads(settings: ClientSettings, files: Files, stop: Flag, total: Total) -> list[str]:
    workers: list[CellClient] = []
    clients: list[Client | HttpClient] = []
    for cell in range(settings.clients):
        rng = Random(f"{settings.seed} {settings.kind} {cell}")
        client: Client | HttpClient
        kinds: tuple[str, ...] = KINDS
        if settings.kind == "http":
            certs = settings.load_balancer_certs
            client = HttpClient(settings.http_addresses, rng.choice(TIMEOUTS), rng, certs)
            kinds = BALANCED_KINDS if certs else KINDS
        else:
            client = kvstore.connect(settings.url, timeout=rng.choice(TIMEOUTS))
        clients.append(client)
        caller = CallerStandIn(AwaitableClient(client), settings.kind, rng)
        workers.append(
            CellClient(caller, cell, files, settings.pause_seconds, _listing(client), kinds)
        )
    threads = [threading.Thread(target=asyncio.run, args=(s.run(),)) for s in workers]
    for thread in threads:
        thread.start()
    while not stop.is_set():
        time.sleep(STOP_LOOK_S)
        total.value = files.count
    for worker in workers:
        worker.stopping = True
    for thread in threads:
        thread.join()
    for client in clients:
        client.close()
    return [text for worker in workers for text in worker.errors]


def _listing(client: Client | HttpClient) -> Callable[[str], Awaitable[dict[str, Any]]]:
    async def listing(prefix: str) -> dict[str, Any]:
        if isinstance(client, HttpClient):
            return client.listing(prefix)
        return dict(client.scan(prefix))

    return listing


async def look(url: str, keys: list[str], timeout: float) -> dict[str, Any]:
    """Read the keys, with retries until `timeout`.

    Raises:
        KVError: the last attempt failed.
    """
    deadline = time.monotonic() + timeout
    async with kvstore.connect_async(url, timeout=timeout) as client:
        while True:
            try:
                return await client.get_many(keys)
            except KVError:
                if time.monotonic() > deadline:
                    raise
                await asyncio.sleep(STOP_LOOK_S)
