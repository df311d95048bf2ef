"""A workload client whose snapshot reads (R39) race with its own atomic batches.

The history has the results of one moment as a single operation, so a torn read is not linearizable.
"""

import asyncio
from typing import Any

from kvstore.client.flows import record_of
from kvstore.client.lowlevel import async_run_flow
from kvstore.client.outcomes import value_of
from kvstore.cluster.replication.reads import READ_FIRST
from tests.simulation.checkers.linearizability import Batch, Delete, Get, Put
from tests.simulation.runtime.process_loop import Violation
from tests.simulation.workloads.keys import REFUSALS, WorkloadClient

SNAPSHOT_KINDS = ("snapshot read",)
KEYS = READ_FIRST + 2
"""A node reads fewer keys in one step anyway."""


class SnapshotClient(WorkloadClient):
    """A `WorkloadClient` that also knows `SNAPSHOT_KINDS`."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._actions["snapshot read"] = self._read_beside_batches

    async def _read_beside_batches(self, _: str) -> None:
        keys = [f"{{{self._present('s')}}}{number}" for number in range(KEYS)]
        await asyncio.gather(self._write(keys), self._read_snapshot(keys))

    async def _write(self, keys: list[str]) -> None:
        """Soon, put the first and the last key, and put or delete one between them."""
        await asyncio.sleep(self._rng.choice((0.0, 0.01, 0.1)) * self._rng.random())
        first, between, last = keys[0], keys[1], keys[-1]
        deletes = self._rng.choice(([], [between]))
        values = {key: self._value() for key in (first, between, last) if key not in deletes}
        puts = [(key, Put(value)) for key, value in values.items()]
        await self._observe(
            first,
            Batch((*puts, *((key, Delete()) for key in deletes))),
            lambda settle: self._client.batch(values, deletes=deletes, operation_id=settle),
        )

    async def _read_snapshot(self, keys: list[str]) -> None:
        event = self._history.begin(self._name, keys[0], Get())
        raw_keys = [key.encode() for key in keys]
        try:
            outcomes, count = await async_run_flow(
                self._client, lambda core, deadline: core.read_snapshot(raw_keys, deadline)
            )
            records = {key: record_of(each, key) for key, each in zip(keys, outcomes, strict=True)}
        except REFUSALS:
            event.refused = True
            return
        if count != KEYS:
            raise Violation(f"only {count} of {KEYS} small records were read at one moment")
        reads = tuple((key, record and value_of(record, key)) for key, record in records.items())
        event.action = Batch(writes=(), reads=reads)
        self._history.end(event, None)
