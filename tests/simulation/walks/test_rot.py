"""The random walk with damage: now and then a record on one disk changes by itself (rule 18).

Only one copy is damaged at a time, and only if all nodes hold the same record, so the others
suffice to repair it. All other faults continue, even in the middle of a repair. No client may ever
see the damaged record, and in the end all copies must be undamaged and equal.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from kvstore.cluster.records import is_intact
from kvstore.storage.engine import Table
from tests.simulation.runtime.process_loop import Violation
from tests.simulation.seeds import chunks
from tests.simulation.walks.random_walk import SLOT, SimNode
from tests.simulation.walks.test_random_walk import BusyWorld

if TYPE_CHECKING:
    from kvstore.cluster.replication.slot import Slot

pytestmark = pytest.mark.long

PLANTED_SEEDS_MAX = 200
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


@pytest.mark.parametrize("seeds", chunks(100, size=25, quick=25))
def test_rot_is_mended_and_never_seen(seeds):
    _walk(seeds)


def test_the_walks_damage_records_and_repair_them() -> None:
    rotted = mended = 0
    for seed in range(20):
        world = RottingWorld(seed)
        world.run()
        rotted += world.rotted
        mended += sum(node.table.scrub.repaired_total for node in world.nodes)
    assert rotted >= 8
    assert mended >= 4


def serve_what_rots(patch: pytest.MonkeyPatch) -> None:
    """The primary does not verify the checksum of a record."""
    patch.setattr("kvstore.cluster.replication.reads.check_intact", lambda key, record: None)
    patch.setattr("kvstore.cluster.replication.evaluate.check_intact", lambda key, record: None)


def never_compare(patch: pytest.MonkeyPatch) -> None:
    """Copies are never compared."""
    patch.setattr("kvstore.cluster.scheduling.scrub.Scrub.tick", lambda scrub: None)


def never_copy(patch: pytest.MonkeyPatch) -> None:
    """A damaged replica claims to be undamaged."""

    def bad(scrub: Any, slot: Slot) -> None:
        return None

    patch.setattr("kvstore.cluster.scheduling.scrub.Scrub._mark_damaged", bad)


@pytest.mark.parametrize("plant", [serve_what_rots, never_compare, never_copy])
def test_a_planted_bug_is_found(plant: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    with pytest.raises((Violation, ValueError)):
        _walk(range(PLANTED_SEEDS_MAX))


def _walk(seeds: range) -> None:
    for seed in seeds:
        RottingWorld(seed).run()
