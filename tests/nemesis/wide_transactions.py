"""Contended transactions over hundreds of slots, in a process of their own.

All clients write the same `WIDTH` keys, and each write gives all of them one value. So the keys
behave like a single key, and the history records them under the first one. A transaction that sees
two values, or a get of any one key that sees an outdated value, has no explanation in that history.
"""

import asyncio
from contextlib import AsyncExitStack
from random import Random

import kvstore
from kvstore.errors import OutcomeUnknown
from tests.nemesis.clients import ERRORS_MAX, STOP_LOOK_S, CallerStandIn
from tests.nemesis.ledger import CHUNK_EPOCHS, EPOCH_S, Files, Ledger
from tests.simulation.checkers.linearizability import Get, Put, Swap
from tests.simulation.workloads.keys import REFUSALS, WorkloadClient

PREFIX = "wide/"
WIDTH = 400
"""These keys lie in about 200 of 256 slots."""

CLIENTS = 3
PAUSE_S = 0.5
TIMEOUT_S = 30.0
"""Above the default timeout, so that a run shows how long these transactions need."""


def keys_of(chunk):
    """Return the keys that are used during one chunk of the history."""
    return [f"{PREFIX}{number}@{chunk * CHUNK_EPOCHS}" for number in range(WIDTH)]


def faults_of(keys, found):
    """Return what is wrong with values that were read at one point in time."""
    values = {found.get(key) for key in keys}
    return [f"{keys[0]}: a part of a transaction is visible: {values}"] if len(values) > 1 else []


class WideClient(WorkloadClient):
    """A client that writes and reads all keys at once, and gets single ones."""

    def __init__(self, caller, number, files):
        self.ledger = Ledger()
        super().__init__(caller, self.ledger, number, [], PAUSE_S, [])
        self._files = files
        self.faults = []

    async def run(self):
        while not self.stopping:
            keys = keys_of(int(self.ledger.now // (CHUNK_EPOCHS * EPOCH_S)))
            await self._rng.choice((self._write_all, self._swap_all, self._read_all))(keys)
            self._files.write(self.ledger.take())
            await self._get_one(keys)
            self._files.write(self.ledger.take())
            await asyncio.sleep(self._pause_seconds * 2 * self._rng.random())

    async def _write_all(self, keys):
        value = self._value()

        async def call(operation_id):
            await self._client.batch(dict.fromkeys(keys, value), operation_id=operation_id)

        await self._observe(keys[0], Put(value), call)

    async def _swap_all(self, keys):
        value, event = self._value(), self.ledger.begin(self._name, keys[0], Get())

        async def swap(tx):
            event.action = Swap(await self._common_value(tx, keys), value)
            for key in keys:
                tx.put(key, value)

        try:
            await self._client.transact(swap)
        except OutcomeUnknown:
            return
        except REFUSALS:
            event.refused = True
            return
        self.ledger.end(event, None)

    async def _read_all(self, keys):
        async def call(_):
            return _as_answer(await self._client.transact(lambda tx: self._common_value(tx, keys)))

        await self._observe(keys[0], Get(), call)

    async def _get_one(self, keys):
        async def call(_):
            return _as_answer(await self._client.get(self._rng.choice(keys)))

        await self._observe(keys[0], Get(), call)

    async def _common_value(self, tx, keys):
        found = await tx.get_many(keys)
        self.faults += faults_of(keys, found)
        return found.get(keys[0])


def _as_answer(value):
    return None if value is None else (value, None)


def run_wide_clients(url, seed, directory, stop, total, errors):
    """Run the clients until `stop` is set, and put what they found into a queue."""
    files = Files(directory, "wide")
    try:
        faults = asyncio.run(_run(url, seed, files, stop, total))
    finally:
        files.close()
    for fault in faults[:ERRORS_MAX]:
        errors.put(fault)


async def _run(url, seed, files, stop, total):
    clients = []
    async with AsyncExitStack() as stack:
        for number in range(CLIENTS):
            db = await stack.enter_async_context(kvstore.connect_async(url, timeout=TIMEOUT_S))
            caller = CallerStandIn(db, "wide", Random(f"{seed} wide {number}"))
            clients.append(WideClient(caller, number, files))
        tasks = [asyncio.create_task(client.run()) for client in clients]
        while not stop.is_set():
            await asyncio.sleep(STOP_LOOK_S)
            total.value = files.count
        for client in clients:
            client.stopping = True
        await asyncio.gather(*tasks)
    return [fault for client in clients for fault in client.faults]
