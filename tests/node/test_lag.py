"""A copy counts for `can-stop` only when it has caught up."""

from kvstore.cluster.ballot import Ballot, Position
from kvstore.cluster.replication.slot import Primary, Slot
from kvstore.cluster.replication.slot_config import SlotConfig
from kvstore.node.status.lag import LAG_MS_MAX, Lag


class LedSlot:
    """A slot with three members that node 1 leads, with a simulated clock."""

    def __init__(self, sequence=0):
        self.now_ms = 0
        self.slot = slot = Slot(0, b"")
        slot.config, slot.sequence = SlotConfig(((1, 2, 3),), (4,)), sequence
        base = Position(Ballot(1, 1), sequence)
        self.primary = slot.role = Primary(Ballot(2, 1), base, slot.config, 0)
        self.lag = Lag([slot, None], lambda: self.now_ms)

    def write_for(self, ms, third_lacks):
        """Commit 1,000 operations in each tick; node 3 acknowledges all but the last ones."""
        for _ in range(ms // 50):
            self.lag.tick()
            self.now_ms += 50
            self.slot.sequence = self.primary.committed = at = self.slot.sequence + 1_000
            self.primary.durable = {1: at, 2: at, 3: max(at - third_lacks, 0)}


def test_the_lag_of_a_busy_slot_counts_as_caught_up():
    led = LedSlot()
    for _ in range(100):
        led.write_for(50, third_lacks=20_000)
        assert led.lag.behind() == {}


def test_a_copy_that_makes_progress_is_behind_while_it_lacks_old_writes():
    led = LedSlot()
    led.write_for(5_000, third_lacks=60_000)
    assert led.lag.behind() == {0: (3,)}


def test_one_missing_operation_counts_once_it_is_old():
    led = LedSlot()
    led.write_for(50, third_lacks=1)
    assert led.lag.behind() == {}
    led.now_ms += LAG_MS_MAX
    assert led.lag.behind() == {0: (3,)}


def test_a_new_primary_does_not_count_a_copy_that_has_not_answered():
    led = LedSlot(sequence=7)
    led.primary.durable = {1: 7, 2: 7}
    assert led.lag.behind() == {0: (3,)}
    assert led.lag.has_new_primary(led.slot), "so `status` does not report it yet"
