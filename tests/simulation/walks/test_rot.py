"""The walk with damaged records (rule 18) over fixed seeds, and with planted bugs."""

from typing import Any

import pytest

from kvstore.cluster.replication.slot import Slot
from tests.simulation.runtime.process_loop import Violation
from tests.simulation.seeds import chunks
from tests.simulation.walks.rot_walk import RottingWorld

pytestmark = pytest.mark.long

PLANTED_SEEDS_MAX = 200


@pytest.mark.parametrize("seeds", chunks(100, size=25, quick=25))
def test_corruption_is_repaired_and_never_read(seeds):
    _walk(seeds)


def test_the_walks_damage_records_and_repair_them() -> None:
    rotted = repaired = 0
    for seed in range(20):
        world = RottingWorld(seed)
        world.run()
        rotted += world.rotted
        repaired += sum(node.table.scrub.repaired_total for node in world.nodes)
    assert rotted >= 8
    assert repaired >= 4


def serve_what_rots(patch: pytest.MonkeyPatch) -> None:
    """The primary does not verify the checksum of a record."""
    patch.setattr("kvstore.cluster.replication.reads.check_intact", lambda key, record: None)
    patch.setattr("kvstore.cluster.replication.evaluate.check_intact", lambda key, record: None)


def never_compare(patch: pytest.MonkeyPatch) -> None:
    """Copies are never compared."""
    patch.setattr("kvstore.cluster.scheduling.scrub.Scrub.tick", lambda scrub: None)


def never_copy(patch: pytest.MonkeyPatch) -> None:
    """A damaged replica claims to be undamaged."""

    def bad(slot: Slot, ctx: Any) -> None:
        return None

    patch.setattr("kvstore.cluster.replication.slot.Slot.mark_damaged", bad)


@pytest.mark.parametrize("plant", [serve_what_rots, never_compare, never_copy])
def test_a_planted_bug_is_found(plant: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    with pytest.raises((Violation, ValueError)):
        _walk(range(PLANTED_SEEDS_MAX))


def _walk(seeds: range) -> None:
    for seed in seeds:
        RottingWorld(seed).run()
