"""Which node leads a slot, from summaries that arrive late, twice or in any order."""

import random

import pytest

from kvstore.cluster.ballot import Ballot
from kvstore.cluster.records import pack_version
from kvstore.cluster.replication.leaders import Leaders
from kvstore.node.routing.summaries import pack_leads, unpack_leads
from kvstore.wire.node_protocol import Leads

N1, N2, N3 = 1, 2, 3


def summary_of(node: int, round_: int, *slots: int) -> list[tuple[int, bytes]]:
    return [(slot, pack_version(Ballot(round_, node), 7)) for slot in slots]


def test_the_highest_ballot_leads_in_whatever_order_summaries_arrive() -> None:
    leaders = Leaders({N1, N2})
    assert leaders.learn(N2, summary_of(N2, 5, 3), (), complete=False) == ([3], [])
    # A summary of the former leader was still on its way, over another connection.
    assert leaders.learn(N1, summary_of(N1, 4, 3, 4), (), complete=False) == ([4], [])
    assert leaders.learn(N1, (), [3], complete=False) == ([], [])
    assert leaders.announced == {3: N2, 4: N1}


def test_every_order_of_two_nodes_summaries_ends_the_same() -> None:
    of_1 = [(summary_of(N1, 1, 0, 1), []), ([], [0]), (summary_of(N1, 6, 1), [])]
    of_2 = [(summary_of(N2, 3, 0), []), ([], [0]), (summary_of(N2, 5, 0), [])]
    for seed in range(200):
        rng = random.Random(seed)
        leaders = Leaders(set())
        queues = {N1: list(of_1), N2: list(of_2)}
        while any(queues.values()):
            node = rng.choice([n for n, queue in queues.items() if queue])
            leaders.learn(node, *queues[node].pop(0), complete=False)
        assert leaders.announced == {0: N2, 1: N1}


def test_a_complete_summary_ends_all_others() -> None:
    leaders = Leaders({N1, N3})
    leaders.learn(N1, summary_of(N1, 1, 0, 1, 2), (), complete=False)
    leaders.learn(N3, summary_of(N3, 2, 1), (), complete=False)
    assert not leaders.is_free(0, {N1})
    assert leaders.learn(N1, summary_of(N1, 3, 2), (), complete=True) == ([2], [0])
    assert leaders.announced == {1: N3, 2: N1}
    assert leaders.is_free(0, {N1})
    assert not leaders.is_free(0, {N1, N3}), "node 3 may lead more than it has announced"
    assert not leaders.is_free(2, {N1})


def test_a_leader_that_cannot_be_reached_is_remembered() -> None:
    reachable = {N1}
    leaders = Leaders(reachable)
    leaders.learn(N1, summary_of(N1, 1, 0), (), complete=True)
    reachable.discard(N1)
    leaders.unreachable(N1)
    assert (leaders.of(0), leaders.announced[0]) == (None, N1)
    assert not leaders.is_free(1, {N1}), "it may lead more when it returns"
    reachable.add(N1)
    assert leaders.of(0) == N1
    leaders.forget(N1)
    assert leaders.of(0) is None


def test_a_summary_arrives_as_it_was_sent() -> None:
    sent = summary_of(N1, 1, 0, 3)
    assert unpack_leads(pack_leads(sent, [2], complete=False), 4) == (sent, [2])


@pytest.mark.parametrize(
    "bad",
    [
        Leads(False, b"\0", b"", b""),
        Leads(False, b"\0\0", b"\0" * 19, b""),
        Leads(False, b"\0\4", b"\0" * 20, b""),
        Leads(False, b"", b"", b"\xff\xff"),
    ],
)
def test_a_malformed_summary_is_refused(bad: Leads) -> None:
    with pytest.raises(ValueError, match=r"summary|list"):
        unpack_leads(bad, 4)
