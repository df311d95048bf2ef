"""Which send queues count as congestion."""

import pytest

from kvstore.node.ports.congestion import CHECK_INTERVAL_MS, REPORTED_MS, Congestion


def is_congested_after(seconds):
    """Check a link once for each pair of bytes sent and bytes taken in a second."""
    congestion = Congestion()
    sent_total = 0
    queued = 0
    for number, (sent, taken) in enumerate(seconds):
        sent_total += sent
        queued += sent - taken
        congestion.check(sent_total, queued, number * CHECK_INTERVAL_MS)
    return congestion.is_congested


NARROW = [(500, 200)] * 3


@pytest.mark.parametrize(
    "seconds",
    [
        pytest.param([(0, 0)] * 5, id="idle"),
        pytest.param([(900, 800)] + [(900, 900)] * 5, id="busy, with a short queue"),
        pytest.param([(500, 100), (0, 200), (0, 200)], id="one burst"),
        pytest.param([(500, 200), (500, 100)] + [(500, 0)] * 5, id="frozen peer"),
    ],
)
def test_a_link_is_not_congested(seconds):
    assert not is_congested_after(seconds)


def test_a_narrow_link_is_congested_until_some_time_after_its_queue_has_emptied():
    emptied = [*NARROW, (0, 900)]
    assert is_congested_after(NARROW)
    assert is_congested_after(emptied)
    assert not is_congested_after(emptied + [(0, 0)] * (REPORTED_MS // CHECK_INTERVAL_MS))
