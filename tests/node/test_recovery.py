"""The data that a node reads from its disk when it starts."""

from collections.abc import Mapping

import pytest

from kvstore.cluster.replication.slot import Slot, encode_row
from kvstore.node.recovery import stored_slots
from kvstore.storage import keyspace
from kvstore.storage.engine import Table
from kvstore.storage.memory import MemoryCursor, MemoryEngine


def make_store(logs: Mapping[int, tuple[int, int]], slots: int) -> MemoryEngine:
    """Make a store with this many slots; ``logs`` has the generation and newest sequence of
    some."""
    engine = MemoryEngine()
    batch = engine.batch()
    for number in range(slots):
        slot = Slot(number, b"")
        slot.generation, newest = logs.get(number, (0, 0))
        batch.put(Table.META, keyspace.meta_slot_key(number), encode_row(slot.row()))
        prefix = keyspace.log_prefix(number, slot.generation)
        for sequence in range(max(1, newest - 2), newest + 1):
            batch.put(Table.LOG, keyspace.log_key(prefix, sequence), b"")
    engine.write(batch)
    return engine


def test_each_slot_comes_with_the_newest_sequence_of_its_generation() -> None:
    logs = {0: (0, 4), 3: (2, 900), 4: (0, 1), 9: (1, 70_000)}
    engine = make_store(logs, 12)
    batch = engine.batch()
    for number, generation in ((3, 3), (5, 1), (9, 0)):  # an incomplete copy, and leftovers
        prefix = keyspace.log_prefix(number, generation)
        batch.put(Table.LOG, keyspace.log_key(prefix, 99), b"")
    engine.write(batch)
    found = {number: (row.generation, newest) for number, row, newest in stored_slots(engine)}
    assert found == {number: logs.get(number, (0, 0)) for number in range(12)}


def test_slots_without_a_log_are_not_looked_for_one_by_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: each search passed over all deleted rows, so a node that had left took half an
    hour to start."""
    looks = []
    last_below = MemoryCursor.last_below

    def counted(cursor: MemoryCursor, key: bytes) -> tuple[bytes, bytes] | None:
        looks.append(key)
        return last_below(cursor, key)

    monkeypatch.setattr(MemoryCursor, "last_below", counted)
    assert len(list(stored_slots(make_store({}, 500)))) == 500
    assert len(looks) == 1
    assert len(list(stored_slots(make_store({100: (0, 1), 300: (0, 1)}, 500)))) == 500
    assert len(looks) <= 1 + 3
