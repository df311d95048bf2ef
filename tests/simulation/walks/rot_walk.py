"""The random walk with damage: now and then a record on one disk changes by itself (rule 18).

Only one copy is damaged at a time, and only if all nodes hold the same record, so the others
suffice to repair it. All other faults continue, even in the middle of a repair. No client may ever
see the damaged record, and in the end all copies must be undamaged and equal.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvstore.cluster.records import is_intact
from kvstore.storage.engine import Table
from tests.simulation.walks.busy_walk import BusyWorld
from tests.simulation.walks.random_walk import SLOT, SimNode

if TYPE_CHECKING:
    from kvstore.cluster.replication.slot import Slot


ROT_RATE = 0.1


class RottingWorld(BusyWorld):
    """A walk with damage among the other faults."""

    rotted = 0

    def step(self) -> None:
        if self.chaos and self.rng.random() < ROT_RATE and self.is_whole():
            self.rot()
        super().step()

    def rot(self) -> None:
        kept = [dict(self.records(node)) for node in self.nodes]
        alike = sorted(k for k in kept[0] if all(k in one and one[k] == kept[0][k] for one in kept))
        if alike:
            self.rotted += 1
            node, key = self.rng.choice(self.nodes), self.rng.choice(alike)
            record = kept[0][key]
            at = self.rng.randrange(len(record))
            flipped = record[:at] + bytes([record[at] ^ 1]) + record[at + 1 :]
            for each in self.nodes:  # the undamaged copies, and the last repair, are durable
                each.end_tick()
                each.sync()
            batch = node.engine.batch()
            batch.put(Table.RECORDS, self.slot(node).prefix + key, flipped)
            node.engine.write(batch)
            node.engine.sync()

    def slot(self, node: SimNode) -> Slot:
        slot = node.table.slots[SLOT]
        assert slot is not None
        return slot

    def records(self, node: SimNode) -> tuple[tuple[bytes, bytes], ...]:
        return node.rows(self.slot(node).prefix)[0]

    def is_whole(self) -> bool:
        return not any(self.slot(node).damaged or self.is_rotten(node) for node in self.nodes)

    def is_rotten(self, node: SimNode) -> bool:
        return not all(is_intact(record) for _, record in self.records(node))

    def check(self) -> None:
        everyone = self.nodes
        self.nodes = [n for n in everyone if not (self.slot(n).damaged or self.is_rotten(n))]
        try:
            super().check()
        finally:
            self.nodes = everyone

    def is_well(self) -> bool:
        return super().is_well() and self.is_whole()
