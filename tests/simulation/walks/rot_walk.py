"""The random walk with damage: now and then a record on one disk changes by itself (rule 18).

Only one copy is damaged at a time, and only if all nodes hold the same record, so the others
suffice to repair it. All other faults continue, even in the middle of a repair. No client may ever
see the damaged record, and in the end all copies must be undamaged and equal.
"""

from kvstore.cluster.records import is_intact
from kvstore.cluster.replication.slot import Slot
from kvstore.storage.engine import Table
from tests.simulation.runtime.process_loop import Violation
from tests.simulation.walks.busy_walk import BusyWorld
from tests.simulation.walks.random_walk import SLOT, SimNode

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
            self.last_rot = node, key, record
            self.overwrite(node, key, flipped)

    def overwrite(self, node: SimNode, key: bytes, record: bytes) -> None:
        batch = node.engine.batch()
        batch.put(Table.RECORDS, self.slot(node).prefix + key, record)
        node.engine.write(batch)
        node.engine.sync()

    def heal(self) -> None:
        """Undo the damage in the one case that needs an operator (`docs/operate/storage.md`).

        That is a damaged copy so far ahead that all others need a full copy of it.
        """
        try:
            super().heal()
        except Violation as violation:
            if not (self.rotted and str(violation).startswith("does not heal")):
                raise
            node, key, record = self.last_rot
            others = [self.slot(other).sequence for other in self.nodes if other is not node]
            if not self.is_rotten(node) or max(others) >= self.slot(node).log_begin:
                raise
            self.overwrite(node, key, record)
            super().heal()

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
