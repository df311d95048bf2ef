"""What operators see when something blocked the event loop."""

import asyncio

import pytest

from kvstore.node.status.loop_stalls import STALL_MS, WINDOW_MS, LoopStalls
from tests.support.node_harness import running
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


class Clock:
    ms = 0

    def now_ms(self) -> int:
        return self.ms


def test_long_iterations_are_counted_and_short_ones_are_not() -> None:
    stalls = LoopStalls(Clock().now_ms)
    for ms in (0.5, STALL_MS - 1, STALL_MS, 10 * STALL_MS):
        stalls.record(ms)
    assert stalls.total == 2
    assert stalls.longest_ms == 10 * STALL_MS


def test_the_longest_stall_is_shown_for_one_window_and_gone_after_two() -> None:
    clock = Clock()
    stalls = LoopStalls(clock.now_ms)
    clock.ms = WINDOW_MS - 1
    stalls.record(70)
    clock.ms += WINDOW_MS
    stalls.record(30)
    assert stalls.longest_ms == 70
    clock.ms += WINDOW_MS
    assert stalls.longest_ms == 30
    clock.ms += 5 * WINDOW_MS
    assert stalls.longest_ms == 0


async def test_a_node_measures_its_own_long_iterations() -> None:
    async with running() as harness:
        stalls = harness.node.stalls
        before = stalls.total
        harness.node.ticker._due -= 1.5  # as if the timer ran this late
        await until(lambda: stalls.longest_ms >= 1_000, "it was late")
        assert stalls.total > before


@pytest.mark.parametrize(
    ("late_ms", "lacks_cpu"),
    [([100] * 20, True), ([1_000] * 4, True), ([30_000], False), ([400, 1] * 20, False)],
)
async def test_consecutive_stalls_show_a_lack_of_cpu_time(late_ms, lacks_cpu):
    async with running() as harness:
        for ms in late_ms:
            harness.node.stalls.record(ms)
        status = harness.node.board.status()
        assert status.lacks_cpu == ("lacks CPU time" in str(status.advice)) == lacks_cpu
        await asyncio.sleep(11)
        assert not harness.node.board.status().lacks_cpu
