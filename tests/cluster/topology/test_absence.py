"""When other nodes take the slots of a dead node."""

import pytest

from kvstore.cluster.topology.absence import Absences
from kvstore.cluster.topology.changes import Away, AwayAfter, Back, Leave, apply_change
from kvstore.cluster.topology.document import Topology
from tests.cluster.topology.test_changes import cluster

MINUTE = 60_000


def nodes_marked_away(
    absences: Absences, topology: Topology, dead: set[int], *minutes: float
) -> list[str]:
    """Return which node is marked as away at each of these times."""
    found = [absences.look(topology, dead, int(minute * MINUTE)) for minute in minutes]
    return [node.name if node is not None else "" for node in found]


def test_a_dead_node_keeps_its_slots_for_ten_minutes() -> None:
    absences = Absences()
    assert nodes_marked_away(absences, cluster(5), {2}, 100, 109.9, 110) == ["", "", "n2"]


def test_the_time_starts_again_after_a_return() -> None:
    absences = Absences()
    nodes_marked_away(absences, cluster(5), {2}, 0, 9)
    nodes_marked_away(absences, cluster(5), set(), 9.5)
    assert nodes_marked_away(absences, cluster(5), {2}, 10, 19.9, 20) == ["", "", "n2"]


def test_old_gossip_does_not_send_a_returned_node_away() -> None:
    absences, topology = Absences(), cluster(5)
    nodes_marked_away(absences, topology, {2}, 0)
    assert nodes_marked_away(absences, topology, {2}, 11) == ["n2"]
    away = apply_change(topology, Away("n2"))
    assert nodes_marked_away(absences, away, {2}, 11, 30) == ["", ""]
    back = apply_change(away, Back("n2"))
    assert nodes_marked_away(absences, back, {2}, 30, 39) == ["", ""], (
        "gossip has not heard of it yet"
    )


def test_the_longest_dead_goes_first() -> None:
    absences = Absences()
    nodes_marked_away(absences, cluster(7), {3}, 0)
    nodes_marked_away(absences, cluster(7), {2, 3}, 1)
    assert nodes_marked_away(absences, cluster(7), {2, 3}, 30) == ["n3"]
    after = apply_change(cluster(7), Away("n3"))
    assert nodes_marked_away(absences, after, {2, 3}, 30) == ["n2"]


@pytest.mark.parametrize("seconds", [0, 5])
def test_the_time_can_be_set(seconds: int) -> None:
    topology = apply_change(cluster(5), AwayAfter(seconds))
    found = nodes_marked_away(Absences(), topology, {2}, 0, 0.1, 1_000)
    assert found == (["", "n2", "n2"] if seconds else ["", "", ""])


@pytest.mark.parametrize(
    ("nodes", "replicas", "dead"),
    [
        (3, 2, {3}),
        (4, 4, {3}),
        (6, 3, {1, 2, 3}),
        (8, 3, {1, 2, 3, 4}),
    ],
    ids=["a small cluster", "all are needed", "half of six", "half of eight"],
)
def test_a_node_stays_active_if_the_cluster_cannot_replace_it(
    nodes: int, replicas: int, dead: set[int]
) -> None:
    assert nodes_marked_away(Absences(), cluster(nodes, replicas), dead, 0, 1_000) == ["", ""]


def test_a_leaving_node_is_not_marked_as_away() -> None:
    topology = apply_change(cluster(5), Leave("n2"))
    assert nodes_marked_away(Absences(), topology, {2}, 0, 1_000) == ["", ""]
