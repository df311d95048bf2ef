"""The sweep looks at every slot, but only at a part of them in each tick."""

import random

import pytest

from kvstore.cluster.ballot import NO_POSITION, Ballot
from kvstore.cluster.replication.context import Context
from kvstore.cluster.replication.slot import Call, Primary, Slot
from kvstore.cluster.replication.slot_config import SlotConfig
from kvstore.cluster.scheduling import sweep
from kvstore.cluster.scheduling.catching_up import CatchingUp
from kvstore.cluster.scheduling.handovers import Handovers
from kvstore.cluster.scheduling.sweep import QUIET_FACTOR, SWEEP_PART_MS, SWEEP_PARTS, Sweep
from kvstore.cluster.scheduling.takeovers import Takeovers
from kvstore.storage.memory import MemoryEngine
from kvstore.storage.tick_store import TickStore

SLOTS = 1_003


class RecordedSlots(list["Slot | None"]):
    """A list of slots that records which of them are read."""

    def __init__(self) -> None:
        super().__init__([None] * SLOTS)
        self.seen: list[int] = []

    def __getitem__(self, number: int) -> Slot | None:
        self.seen.append(number)
        return super().__getitem__(number)


class Node:
    """Takeovers and sweep of one node, with a clock that the test moves."""

    def __init__(self) -> None:
        self.slots = RecordedSlots()
        self.ctx = Context(1, TickStore(MemoryEngine()))
        handovers = Handovers(self.slots, self.ctx, self._replay)
        catching_up = CatchingUp(self.slots, self.ctx, handovers)
        self.takeovers = Takeovers(self.slots, self.ctx, random.Random(0), ())
        self.sweep = Sweep(self.slots, self.ctx, self.takeovers, handovers, catching_up)

    @staticmethod
    def _replay(slot: Slot, held: list[Call]) -> None:
        raise AssertionError("no request is held")

    def tick(self, after_ms: int) -> int:
        """Let time pass, run one tick, and return how many slots it looked at."""
        before = len(self.slots.seen)
        self.ctx.now_ms += after_ms
        self.takeovers.tick()
        self.sweep.tick()
        return len(self.slots.seen) - before


@pytest.fixture
def node() -> Node:
    return Node()


def test_each_tick_looks_at_a_tenth_of_the_slots(node: Node) -> None:
    for _ in range(SWEEP_PARTS):
        assert node.tick(SWEEP_PART_MS) <= SLOTS // SWEEP_PARTS + 1
    assert sorted(node.slots.seen) == list(range(SLOTS))


def test_the_sweep_slows_down_while_there_is_nothing_to_do(node: Node) -> None:
    def rounds(seconds: int) -> float:
        return sum(node.tick(50) for _ in range(seconds * 20)) / SLOTS

    assert 0.9 <= rounds(1) <= 1
    assert rounds(2 * QUIET_FACTOR) <= 2.1
    node.takeovers.orphans[0] = node.ctx.now_ms + 60_000  # another node may try first
    assert rounds(QUIET_FACTOR) >= QUIET_FACTOR - 1


def test_writes_in_flight_do_not_speed_up_the_sweep(node: Node) -> None:
    node.ctx.reachable |= {1, 2, 3}
    slot = node.slots[0] = Slot(0, b"")
    slot.holds_state, slot.config = True, SlotConfig(((1, 2, 3),))
    slot.role = primary = Primary(Ballot(1, 1), NO_POSITION, slot.config, 0)
    primary.serving = True
    for _ in range(QUIET_FACTOR * 60):
        slot.sequence += 1  # the peers are always one write behind
        primary.durable = dict.fromkeys((1, 2, 3), slot.sequence - 1)
        node.tick(50)
    assert not node.ctx.out.send
    assert len(node.slots.seen) <= 5 * SLOTS


def test_a_very_late_tick_looks_at_each_slot_once(node: Node) -> None:
    node.tick(100 * SWEEP_PARTS * SWEEP_PART_MS)
    assert sorted(node.slots.seen) == list(range(SLOTS))


def test_a_late_tick_looks_at_a_bounded_number_of_slots(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweep, "ITERATION_SLOTS_MAX", SLOTS // 4)
    assert 0 < node.tick(SWEEP_PARTS * SWEEP_PART_MS) <= SLOTS // 4
    for _ in range(SWEEP_PARTS):
        node.tick(SWEEP_PART_MS)
    assert set(node.slots.seen) == set(range(SLOTS))
