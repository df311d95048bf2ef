"""The node's timer in virtual time: frequent while there is work, rare when idle."""

from random import Random

import pytest

from kvstore.node.ticker import REST_INTERVAL_S, TICK_INTERVAL_S, Ticker
from tests.simulation.runtime.network import Network
from tests.simulation.runtime.process_loop import Process, Universe, Violation


class TickerCalls:
    """A ticker, and the times of its calls."""

    def __init__(self) -> None:
        self.universe = Universe()
        network = Network(self.universe, Random(0), delay_seconds=0.001, slow_chance=0.0)
        self.process = Process(self.universe, network, "n1")
        self.busy = True
        self.fails = False
        self.calls: list[float] = []
        self.ticker = self.process.run_within(lambda: Ticker(self._tick, lambda: self.busy))
        self.process.call_soon(self.ticker.run)

    def _tick(self) -> None:
        self.calls.append(self.universe.now)
        if self.fails:
            raise RuntimeError("a timer failed")

    def calls_in(self, seconds: float) -> int:
        before = len(self.calls)
        self.universe.run(self.universe.now + seconds)
        return len(self.calls) - before


def test_the_ticker_runs_twenty_times_a_second_under_work_and_once_when_idle() -> None:
    ticked = TickerCalls()
    assert ticked.calls_in(1.01) in (20, 21)
    ticked.busy = False
    ticked.calls_in(0.1)
    assert ticked.calls_in(10.0) in (10, 11)


def test_the_first_call_is_not_late_after_a_long_wait_for_a_cluster() -> None:
    """The node reported a stall of its event loop as long as it had waited."""
    ticked = TickerCalls()
    late_ms: list[float] = []
    ticker = ticked.process.run_within(lambda: Ticker(lambda: late_ms.append(ticker.late_ms), bool))
    ticked.process.call_later(23.0, ticker.run)
    ticked.calls_in(25.0)
    assert max(late_ms) < 1


def test_new_work_restores_the_short_interval_at_once() -> None:
    ticked = TickerCalls()
    ticked.busy = False
    ticked.calls_in(2 * REST_INTERVAL_S + 0.01)
    assert ticked.ticker.is_resting
    began = ticked.universe.now
    ticked.busy = True
    ticked.process.call_soon(ticked.ticker.hurry)
    assert ticked.calls_in(TICK_INTERVAL_S + 0.01) == 1
    assert ticked.calls[-1] - began == pytest.approx(TICK_INTERVAL_S, abs=0.001)


def test_short_pieces_of_work_do_not_prevent_rest() -> None:
    ticked = TickerCalls()
    ticked.busy = False
    ticked.calls_in(0.01)
    calls = 0
    for _ in range(200):
        if ticked.ticker.is_resting:
            ticked.process.call_soon(ticked.ticker.hurry)
        calls += ticked.calls_in(0.01)
    assert 1 <= calls <= 3, "one a second"


def test_the_ticker_survives_an_error_and_ends_when_it_is_closed() -> None:
    ticked = TickerCalls()
    ticked.fails = True
    with pytest.raises(Violation):
        ticked.calls_in(0.01)
    ticked.universe.failure, ticked.fails = None, False
    assert ticked.calls_in(TICK_INTERVAL_S + 0.01) == 1
    ticked.ticker.close()
    assert not ticked.calls_in(1.0)
