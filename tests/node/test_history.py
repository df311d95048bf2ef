"""The history names what happened to the nodes, with their length."""

import pytest

from kvstore.common.traffic import Traffic
from kvstore.node.status.events import Event, merge_events
from kvstore.node.status.history import (
    CHECK_INTERVAL_MS,
    SAMPLE_MS,
    START_GRACE_MS,
    History,
)
from kvstore.node.status.status_records import MemberStatus

SLOTS = 8


class Cluster:
    """Two nodes; n2 leads some slots while it lives."""

    def __init__(self) -> None:
        self.state, self.slots_led, self.counted = "alive", SLOTS, 0
        self.time_ms = 0
        self.history = History(self, lambda: 0, self.states, self.members)

    def now_ms(self) -> int:
        return self.time_ms

    unix_ms = cpu_ms = now_ms

    def states(self) -> dict[int, str]:
        return {1: "alive", 2: self.state}

    def members(self) -> list[MemberStatus]:
        self.counted += 1
        led = {1: SLOTS, 2: self.slots_led}
        return [
            MemberStatus(node, f"n{node}", "", "", "", state, 0, led[node], SLOTS)
            for node, state in self.states().items()
        ]

    def pass_time(self, ms: int) -> None:
        for _ in range(0, ms, CHECK_INTERVAL_MS):
            self.time_ms += CHECK_INTERVAL_MS
            self.history.tick()


def test_a_death_is_one_event_with_its_length() -> None:
    cluster = Cluster()
    cluster.pass_time(START_GRACE_MS + CHECK_INTERVAL_MS)
    died_ms = cluster.time_ms + CHECK_INTERVAL_MS
    for state in ("suspect", "dead", "dead", "alive"):
        cluster.state = state
        cluster.pass_time(CHECK_INTERVAL_MS)
    (event,) = cluster.history.events
    assert (event.text, event.at_ms, event.until_ms) == (
        "n2 is dead",
        died_ms + CHECK_INTERVAL_MS,
        died_ms + 3 * CHECK_INTERVAL_MS,
    )


def test_a_node_that_is_late_for_a_moment_is_no_event() -> None:
    cluster = Cluster()
    cluster.pass_time(START_GRACE_MS + CHECK_INTERVAL_MS)
    for state in ("suspect", "alive") * 3:
        cluster.state = state
        cluster.pass_time(CHECK_INTERVAL_MS)
    assert not cluster.history.events


def absence(node: str, at_s: int, until_s: int | None = None) -> Event:
    until_ms = None if until_s is None else 1_000 * until_s
    return Event(1_000 * at_s, "problem", f"{node} is dead", node, "dead", until_ms)


def test_nodes_that_fail_together_are_one_event() -> None:
    seen_by_n1 = [absence("n3", 100, 221), absence("n2", 101, 220), absence("n2", 900)]
    joined = [Event(at_ms, "good", "n5 has joined") for at_ms in (500_000, 501_000)]
    seen_by_n4 = [absence("n3", 102), absence("n2", 102, 221), *joined]
    story = merge_events([seen_by_n1, seen_by_n4])
    assert [(event.at_ms, event.text, event.until_ms) for event in story] == [
        (900_000, "n2 is dead", None),
        (500_000, "n5 has joined", None),
        (100_000, "n2 and n3 were dead", 221_000),
    ]


@pytest.mark.parametrize(
    "downtimes",
    [
        pytest.param([absence("n2", 0, 4), absence("n3", 8, 12)], id="one after the other"),
        pytest.param([absence("n2", 0, 1), absence("n3", 2, 3)], id="brief"),
        pytest.param([absence("n2", 0, 4), absence("n2", 6, 9)], id="the same node twice"),
        pytest.param([absence("n2", 0, 60), absence("n3", 8, 60)], id="one fails later"),
        pytest.param([absence("n2", 0, 4), absence("n3", 0, 60)], id="one returns later"),
        pytest.param([absence("n2", 0, 4), absence("n3", 0)], id="one is still dead"),
    ],
)
def test_different_downtimes_keep_their_own_times(downtimes: list[Event]) -> None:
    story = merge_events([downtimes, downtimes])
    assert sorted((event.node, event.at_ms, event.until_ms) for event in story) == [
        (event.node, event.at_ms, event.until_ms) for event in downtimes
    ]


def test_an_observer_that_was_frozen_does_not_lengthen_a_downtime() -> None:
    (event,) = merge_events([[absence("n2", 0, 4)], [absence("n2", 1, 60)]])
    assert (event.at_ms, event.until_ms) == (0, 4_000)


def test_polls_of_a_node_that_starts_are_no_errors_of_callers() -> None:
    cluster, traffic = Cluster(), Traffic()
    cluster.history.traffic.append(traffic)
    traffic.tally("http", "ready").add("unavailable", 0.001, 50)
    cluster.pass_time(SAMPLE_MS)
    traffic.tally("http", "get").add("unavailable", 0.001, 50)
    cluster.pass_time(SAMPLE_MS)
    assert [sample.errors for sample in cluster.history.samples] == [0, 10]


def test_nothing_is_looked_up_while_all_is_well() -> None:
    cluster = Cluster()
    cluster.pass_time(START_GRACE_MS + CHECK_INTERVAL_MS)
    cluster.counted = 0
    cluster.pass_time(10 * SAMPLE_MS)
    assert cluster.counted == 0
