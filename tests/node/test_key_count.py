"""The number of keys is exact in small stores, and approximate in large ones for a while."""

import asyncio

import pytest

from kvstore.cluster.replication.slot import Slot
from kvstore.cluster.scheduling.digest import RANGE_BYTES
from kvstore.cluster.scheduling.steps import WHOLE_STEP_MS
from kvstore.node.status.key_count import BUSY_US_PER_MS, SAMPLE_SLOTS, KeyCount
from kvstore.storage.memory import MemoryEngine
from kvstore.storage.tick_store import TickStore
from tests.support.cold_store import make_cold

SLOTS, KEYS = 4 * SAMPLE_SLOTS, 5
WRONG = 1_000_000
"""An estimate of the engine that is far off."""


class CountedSlots:
    """The slots of one node, with a simulated clock."""

    def __init__(self, written: int = SLOTS) -> None:
        self.engine = MemoryEngine()
        self.store = TickStore(self.engine)
        self.slots: list[Slot | None] = [None] * (SLOTS + 1)
        for number in range(SLOTS + 1):
            slot = self.slots[number] = Slot(number, self.store.prefix(number, 0))
            slot.holds_state = True
            if number < written or number == SLOTS:
                self.put(slot, KEYS)
        self.now_ms = 0
        self.count = KeyCount(self.store, self.slots, SLOTS, lambda: self.now_ms)

    def slot(self, number: int) -> Slot:
        slot = self.slots[number]
        assert slot is not None
        return slot

    def put(self, slot: Slot, keys: int, size: int = 1) -> None:
        """Put this many keys in one operation."""
        for key in range(keys):
            self.store.write(slot.prefix + b"%06d" % key, bytes(size))
        slot.sequence += 1
        self.engine.write(self.store.finish_batch())

    def count_all(self) -> None:
        self.estimate()
        self.tick()

    def tick(self, times: int = 40) -> None:
        for _ in range(times):
            self.now_ms += 250
            self.step(is_idle=True)

    def step(self, *, is_idle):
        self.count.tick(is_idle=is_idle)
        self.count.step(WHOLE_STEP_MS)

    def estimate(self) -> tuple[int, bool]:
        return self.count.estimate(WRONG)


@pytest.fixture
def counted() -> CountedSlots:
    return CountedSlots()


def test_a_few_changed_slots_are_counted_at_once(counted: CountedSlots) -> None:
    """In a small store nobody ever sees a wrong number."""
    counted.count_all()
    for number in range(0, SLOTS, 8):
        counted.put(counted.slot(number), KEYS + 1)
    assert counted.estimate() == (SLOTS * KEYS + SLOTS // 8, True)


def test_a_small_store_is_counted_at_once_after_a_start() -> None:
    """Most of its slots were never written to."""
    counted = CountedSlots(written=SAMPLE_SLOTS // 2)
    assert counted.estimate() == (SAMPLE_SLOTS // 2 * KEYS, True)


def test_the_counted_slots_stand_for_all(counted: CountedSlots) -> None:
    """After a start or an import, counting all slots takes a while."""
    assert counted.estimate() == (SLOTS * KEYS, False)
    counted.tick()
    assert counted.estimate() == (SLOTS * KEYS, True)
    for number in range(SLOTS):
        counted.put(counted.slot(number), 2 * KEYS)
    assert counted.estimate() == (SLOTS * 2 * KEYS, False)
    counted.tick()
    assert counted.estimate() == (SLOTS * 2 * KEYS, True)


def test_the_engines_estimate_is_used_until_a_slot_was_counted(counted: CountedSlots) -> None:
    counted.put(counted.slot(SLOTS - 1), 100, RANGE_BYTES // 2)
    assert counted.estimate() == (WRONG, False)
    counted.tick()
    assert counted.estimate() == (SLOTS * KEYS + 95, True)


def test_overwritten_keys_are_not_counted_again(counted: CountedSlots) -> None:
    counted.count_all()
    for _ in range(100):
        counted.put(counted.slot(3), 1)
    assert counted.estimate() == (SLOTS * KEYS, True)
    counted.tick()
    assert counted.estimate() == (SLOTS * KEYS, True)


def test_new_keys_are_counted(counted: CountedSlots) -> None:
    counted.count_all()
    counted.put(counted.slot(3), KEYS + 2)
    counted.tick()
    assert counted.estimate() == (SLOTS * KEYS + 2, True)


@pytest.mark.parametrize("is_idle", [False, True])
def test_each_request_starts_one_pass(counted: CountedSlots, is_idle: bool) -> None:
    def keys_counted_in_background() -> int:
        for _ in range(40):
            counted.now_ms += 250
            counted.step(is_idle=is_idle)
        return sum(count.keys for count in counted.count._counts)

    assert keys_counted_in_background() == 0
    assert counted.estimate() == (SLOTS * KEYS, False)
    assert keys_counted_in_background() == SLOTS * KEYS
    counted.put(counted.slot(3), KEYS + 1)
    assert keys_counted_in_background() == SLOTS * KEYS
    assert counted.estimate() == (SLOTS * KEYS + 1, True)


def test_a_node_that_only_stores_copies_is_busy(counted: CountedSlots) -> None:
    """Its own clients are idle, but it writes for other nodes in every tick."""
    counted.estimate()
    counted.put(counted.slot(3), KEYS + 1)
    counted.now_ms += 10
    counted.count.tick(is_idle=True)
    assert counted.count._budget_us == 10 * BUSY_US_PER_MS


def test_slots_that_left_the_node_are_not_counted(counted: CountedSlots) -> None:
    counted.count_all()
    counted.slot(1).holds_state = False
    counted.slots[2] = None
    assert counted.estimate() == ((SLOTS - 2) * KEYS, True)


def test_a_copy_that_replaces_a_slot_is_counted_again(counted: CountedSlots) -> None:
    counted.count_all()
    slot = counted.slot(1)
    slot.prefix, slot.sequence = counted.store.prefix(1, 1), 0
    counted.put(slot, 1)
    counted.tick()
    assert counted.estimate() == (SLOTS * KEYS - KEYS + 1, True)


def test_a_large_slot_is_counted_in_stretches(counted: CountedSlots) -> None:
    counted.count_all()
    counted.put(counted.slot(0), 100, RANGE_BYTES // 2)
    assert counted.estimate()[0] == pytest.approx(SLOTS * KEYS, rel=0.01)
    assert counted.count.is_behind
    counted.tick()
    assert counted.estimate() == (SLOTS * KEYS + 95, True)


def count_until_done(counted: CountedSlots) -> None:
    counted.estimate()
    while counted.count.is_behind:
        counted.now_ms += 50
        counted.step(is_idle=True)


@pytest.mark.parametrize(("added", "is_counted_at_once"), [(1, False), (100, True)])
def test_a_large_slot_is_counted_again_after_a_rest_or_many_writes(added, is_counted_at_once):
    counted = CountedSlots(written=0)
    slot = counted.slot(0)
    counted.put(slot, 5_000)
    count_until_done(counted)
    for key in range(added):
        counted.store.write(slot.prefix + b"new %d" % key, b"")
    counted.put(slot, 0)
    count_until_done(counted)
    assert counted.estimate() == (5_000 + added * is_counted_at_once, True)
    counted.tick()
    count_until_done(counted)
    assert counted.estimate() == (5_000 + added, True)


async def test_a_report_counts_all_keys_right_after_an_import(counted: CountedSlots) -> None:
    for number in range(SLOTS):
        counted.put(counted.slot(number), KEYS + number % 40)
    await counted.count.catch_up()
    assert counted.estimate() == (sum(KEYS + number % 40 for number in range(SLOTS)), True)


async def test_a_report_does_not_count_on_while_the_store_is_written(counted: CountedSlots) -> None:
    asyncio.get_running_loop().call_soon(counted.put, counted.slot(0), 1)
    await counted.count.catch_up()
    assert not any(count.keys for count in counted.count._counts)


def test_slots_that_change_all_the_time_do_not_keep_the_others_waiting() -> None:
    counted = CountedSlots()
    counted.put(counted.slot(0), 1_000)
    for _ in range(15):
        for number in range(SLOTS // 2, SLOTS):
            counted.slot(number).sequence += 1
        counted.put(counted.slot(SLOTS - 1), 1)
        keys, _ = counted.estimate()
    assert keys == pytest.approx((SLOTS - 1) * KEYS + 1_000, rel=0.02)


def test_a_copy_that_was_deleted_to_make_room_has_no_keys(counted: CountedSlots) -> None:
    counted.count_all()
    slot = counted.slot(3)
    counted.store.drop(slot.prefix)
    slot.is_emptied = True
    assert counted.estimate() == ((SLOTS - 1) * KEYS, True)
    slot.prefix = counted.store.prefix(3, 1)
    slot.is_emptied = False
    counted.put(slot, KEYS + 1)
    assert counted.estimate() == (SLOTS * KEYS + 1, True)


def test_waits_for_the_disk_use_up_the_budget(counted: CountedSlots) -> None:
    make_cold(counted.store, wait_us=25_000)
    counted.estimate()
    before_us = counted.store.waited_us()
    counted.tick()
    assert 0 < counted.store.waited_us() - before_us <= 1_000 * counted.now_ms / 20
