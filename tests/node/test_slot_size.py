"""The size of slots, which plans and reports on moves multiply by the number of copies."""

import pytest

from kvstore.cluster.large_values import part_key
from kvstore.cluster.replication.slot import Slot
from kvstore.node.status import slot_size
from kvstore.storage.memory import MemoryEngine
from kvstore.storage.tick_store import TickStore


@pytest.mark.parametrize(
    ("rows_of_slots", "are_parts", "disk_share"),
    [
        pytest.param([3, 0, 9, 0], False, 50, id="small store with a long write-ahead log"),
        pytest.param([3, 0, 9, 0], True, 50, id="small store of large values"),
        pytest.param([4] * 64, False, 50, id="many similar slots"),
        pytest.param([200] * 2, False, 1.9, id="large slots just after an import"),
        pytest.param([200] * 2, False, 0.05, id="large slots that are compressed"),
        pytest.param([200] * 2, True, 1, id="large slots of large values"),
        pytest.param([1] * 20 + [500], False, 1, id="one large slot"),
    ],
)
async def test_the_size_is_right_within_a_factor_of_two(
    rows_of_slots, are_parts, disk_share, monkeypatch
):
    monkeypatch.setattr(slot_size, "PAGE_BYTES", 4_000)
    monkeypatch.setattr(slot_size, "SAMPLE_BYTES", 50_000)
    engine = MemoryEngine()
    store, slots = TickStore(engine), []
    for number, rows in enumerate(rows_of_slots):
        slots.append(slot := Slot(number, store.prefix(number, 0)))
        slot.holds_state, slot.sequence = True, rows
        keys = [part_key(b"{1}a-b", n) if are_parts else b"%d" % n for n in range(rows)]
        store.fill(slot.prefix, [(key, bytes(1_000)) for key in keys], ())
    engine.write(store.finish_batch())
    total = 1_000 * sum(rows_of_slots)
    stats = engine.stats()._replace(disk_bytes=int(disk_share * total))
    monkeypatch.setattr(engine, "stats", lambda: stats)
    mean = await slot_size.mean_slot_bytes([*slots, None], store, engine)
    assert total / 2 < mean * len(slots) < total * 2
