"""The load of the fault benchmarks: what it counts."""

import socket

from tests.bench.faults.load import Load
from tests.bench.faults.pauses import Call, observe
from tests.support.waiting import wait_for


def test_a_call_in_which_every_key_failed_does_not_end_a_pause() -> None:
    """Regression: such calls were counted, so no pause was longer than a client's timeout."""
    with socket.socket() as unused:  # bound, but nobody listens
        unused.bind(("127.0.0.1", 0))
        url = f"kv://127.0.0.1:{unused.getsockname()[1]}/?timeout=0.2"
        with Load(url, 64, rest_s=0.05) as load:
            wait_for(lambda: len(load.errors) > 64, "calls of both kinds have failed")
    assert load.calls == []
    assert load.acknowledged == {}


def test_a_pause_lasts_from_one_acknowledged_write_to_the_next() -> None:
    calls = [Call(0.0, 1.0, (1,)), Call(1.0, 1.5, (2,)), Call(1.2, 4.0, (1, 2))]
    found = observe(calls, 0.0, 4.2)
    assert (found.calls, found.gap_ms, found.longest_ms) == (3, 2_500, 2_800)
    assert found.slot_gap_ms == 3_000
