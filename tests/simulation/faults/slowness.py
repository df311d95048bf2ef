"""Lasting slowness of disks and links, and a copy that must arrive in time and about once.

A slow seed has its `Speeds` during the chaos and the liveness phase, whose limits grow by
`Speeds.allowance_s`. After the verdict, one node must fetch `BALLAST_BYTES` at these speeds. It has
missed them, or replaces a lost disk, or joins. Finally, writes must not wait for one slow disk.
"""

import asyncio
from collections import Counter
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING
from unittest.mock import patch

from kvstore.cluster.replication.messages import Chunk, Install, Pulled
from kvstore.cluster.replication.slow_nodes import OUTLIER_SYNC_MS
from kvstore.cluster.slot_table import SlotTable
from kvstore.errors import KVError, OutcomeUnknown
from tests.simulation.faults.chaos import COPIES_MIN
from tests.simulation.runtime.process_loop import Violation
from tests.simulation.search.plan import rng_of

if TYPE_CHECKING:
    from collections.abc import Iterator

    from kvstore.cluster.replication.messages import SlotMessage
    from tests.simulation.runtime.machines import Machine
    from tests.simulation.search.plan import Speeds
    from tests.simulation.search.world import World

BALLAST_PREFIX = "ballast:"
VALUE_BYTES = 40_000
VALUES = 48
BALLAST_BYTES = VALUES * VALUE_BYTES
SENT_RATIO_MAX = 1.2
COPY_S_MAX = 30.0
"""Limit for the copy with fast disks and links."""
DEMOTION_S_MAX = 15.0
"""Limit until the other nodes lead the slots of a slow disk (R38)."""


@contextmanager
def counting_pages() -> Iterator[Counter[tuple[int, bytes]]]:
    """Count how often each node receives each key of the ballast in a state transfer."""
    counts: Counter[tuple[int, bytes]] = Counter()
    receive = SlotTable.receive

    def count(table: SlotTable, sender: int, messages: list[SlotMessage]) -> bool:
        for message in messages:
            if isinstance(message, Chunk | Install | Pulled):
                page = message if isinstance(message, Chunk) else message.content
                keys = [key for key, _ in page.changes if key.startswith(BALLAST_PREFIX.encode())]
                counts.update((table._ctx.me, key) for key in keys)
        return receive(table, sender, messages)

    with patch.object(SlotTable, "receive", count):
        yield counts


class Slowness:
    """Applies the `Speeds` of one simulation."""

    def __init__(self, world: World, speeds: Speeds) -> None:
        self._world = world
        self._speeds = speeds
        self._rng = rng_of(world.seed, "slowness")

    @contextmanager
    def applied(self, victim: Machine | None = None) -> Iterator[None]:
        """Within the block, ``victim`` or a random node is slow, or all nodes are."""
        world, speeds = self._world, self._speeds
        victim = victim or self._rng.choice(world.nodes())[0]
        machines = world.machines if speeds.on_all else [victim]
        world.universe.note("slow", *(machine.host for machine in machines))
        world.allowance_s = speeds.allowance_s
        for machine in machines:
            machine.disk.lasting_sync_s = speeds.sync_seconds
            world.network.bytes_per_s[machine.host] = speeds.bytes_per_s
        yield
        world.allowance_s = 0.0
        world.network.bytes_per_s.clear()
        for machine in machines:
            machine.disk.lasting_sync_s = 0.0

    def demand_copy(self) -> None:
        """Let one node fetch the ballast.

        Raises:
            Violation: that took too long, or too much was sent.
        """
        world, speeds = self._world, self._speeds
        may_stop = world.invariants.may_lose_a_disk(COPIES_MIN)
        candidates = [machine for machine in world.machines if machine.out or may_stop]
        if not candidates:
            return
        machine = self._rng.choice(candidates)
        machine.crash(silently=False)
        world.call("the writing of the ballast", self._write_ballast())
        limit_s = COPY_S_MAX + 2 * BALLAST_BYTES / speeds.bytes_per_s
        limit_s += VALUES * speeds.sync_seconds  # a page has two values, and may take two fsyncs
        with self.applied(machine), counting_pages() as counts:
            if machine.out:
                world.let_join(machine)
            else:
                machine.disk.lost = self._rng.random() < 0.5
            world.demand_repair(limit_s)
        if counts.total() > SENT_RATIO_MAX * max(len(counts), VALUES):
            raise Violation(f"sent too often: {counts.total()} values for {len(counts)}")

    def demand_fast_quorum(self) -> None:
        """Check that one slow disk soon delays no writes, if each slot has a quorum without it.

        Raises:
            Violation: writes to some slot still take as long as its fsyncs.
        """
        world, speeds = self._world, self._speeds
        is_outlier = not speeds.on_all and 1_000 * speeds.sync_seconds > OUTLIER_SYNC_MS
        if is_outlier and world.invariants.may_lose_a_disk(COPIES_MIN):
            with self.applied():
                world.call("the writing beside a slow disk", self._write_until_fast())

    async def _write_until_fast(self) -> None:
        world = self._world
        universe, client = world.universe, world.callers[0].client
        values = {f"fast:{number}": number for number in range(10 * world.invariants.slot_count)}
        end = universe.now + DEMOTION_S_MAX
        while (begun := universe.now) < end:
            with suppress(KVError):
                await client.put_many(values, timeout=DEMOTION_S_MAX)
                if universe.now - begun < self._speeds.sync_seconds:
                    return
            await asyncio.sleep(0.1)
        raise Violation(f"writes still wait for one slow disk after {DEMOTION_S_MAX:g} s")

    async def _write_ballast(self) -> None:
        client = self._world.callers[0].client
        for number in range(VALUES):
            key = f"{BALLAST_PREFIX}{number}"
            try:
                await client.put(key, bytes(VALUE_BYTES), timeout=30)
            except OutcomeUnknown as error:
                # A node has just crashed, and some seeds have key logs of only three entries.
                if "no longer reaches back" not in str(error):
                    raise
                await client.put(key, bytes(VALUE_BYTES), timeout=30)
