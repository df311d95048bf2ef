"""Small calls beside bulk traffic, on a disk that takes 80 MiB a second from all nodes together."""

import asyncio

import pytest

from kvstore.storage.engine import Batch
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.runtime.disk import Disk, DiskEngine
from tests.simulation.runtime.machines import Machine
from tests.simulation.runtime.process_loop import Universe

pytestmark = pytest.mark.long

MIB = 1_048_576
BYTES_PER_S = 80 * MIB
COPIES = 3
VALUES = 60
CALLERS = 4
WAIT_S_MAX = 0.45
"""A put waits for two syncs. Each covers three copies of a value from each node: 0.11 s."""


class SharedDisk:
    """The disk below all nodes: it writes one thing after the other."""

    def __init__(self, universe: Universe) -> None:
        self._universe = universe
        self._free_at = 0.0

    def write_seconds(self, size: int) -> float:
        """How long a write takes that is requested now."""
        now = self._universe.now
        self._free_at = max(self._free_at, now) + size / BYTES_PER_S
        return self._free_at - now


class SlowEngine(DiskEngine):
    """Counts the bytes that the next sync has to write."""

    unsynced_bytes = 0

    def write(self, batch: Batch) -> None:
        entries = batch.entries  # type: ignore[attr-defined]
        self.unsynced_bytes += sum(len(key) + len(value or b"") for _, key, value, _ in entries)
        super().write(batch)


class SlowDisk(Disk):
    """A part of the shared disk; a sync takes as long as its bytes."""

    def __init__(self, machine: Machine, shared: SharedDisk) -> None:
        super().__init__(machine.rng, machine.settings.sync_seconds, 0.0)
        self.engine: SlowEngine = SlowEngine(self)
        self._shared = shared

    def next_sync_seconds(self) -> float:
        size, self.engine.unsynced_bytes = self.engine.unsynced_bytes, 0
        return self.sync_seconds + self._shared.write_seconds(size)


class SlowMachine(Machine):
    """A machine on the shared disk of its universe."""

    def _new_disk(self) -> Disk:
        if not hasattr(self.universe, "shared_disk"):
            self.universe.shared_disk = SharedDisk(self.universe)
        return SlowDisk(self, self.universe.shared_disk)


def test_small_calls_wait_for_few_large_values_and_the_disk_stays_busy() -> None:
    cluster = CalmCluster(64, SlowMachine)
    universe, db = cluster.universe, cluster.caller.client
    items = {f"large:{number}": bytes(MIB - 1_024) for number in range(VALUES)}
    waits_s: list[float] = []
    began = universe.now
    other = cluster.another_caller()
    upload = other.process.spawn(other.client.put_many(items))

    async def call(number: int) -> None:
        while not upload.done():
            begin = universe.now
            await db.put(f"small:{number}", begin)
            waits_s.append(universe.now - begin)

    async def calls() -> None:
        await asyncio.gather(*map(call, range(CALLERS)))

    cluster.call(calls())
    assert max(waits_s) < WAIT_S_MAX
    needed_s = COPIES * sum(map(len, items.values())) / BYTES_PER_S
    assert universe.now - began < 1.2 * needed_s, "bulk traffic uses the rest of the disk"


def test_a_lost_disk_is_filled_again_within_seconds_beside_a_load() -> None:
    slots, keys = 512, 3_000  # 24 KB a slot
    cluster = CalmCluster(slots, SlowMachine)
    universe, db, machine = cluster.universe, cluster.caller.client, cluster.machines[2]
    cluster.call(db.put_many({f"k{number}": bytes(4_000) for number in range(keys)}))
    machine.crash(silently=False)
    cluster.pass_time(2)
    machine.new_disk()
    machine.replaces = machine.host
    machine.start()
    waits_s: list[float] = []

    def is_full() -> bool:
        node = machine.node
        if node is None:
            return False
        return all(slot is not None and slot.holds_state for slot in node.table.slots[:slots])

    async def call() -> None:
        while not is_full():
            begin = universe.now
            await db.put(f"k{len(waits_s)}", begin)
            waits_s.append(universe.now - begin)
            await asyncio.sleep(0.03)

    began = universe.now
    cluster.call(call())
    assert universe.now - began < 2
    assert max(waits_s) < WAIT_S_MAX
