"""Takeovers, handovers and returns of many slots: which node may lead, and how many move at
once."""

from copy import deepcopy

import pytest

from kvstore.cluster.ballot import NO_POSITION, Ballot
from kvstore.cluster.operations import Done
from kvstore.cluster.records import pack_version
from kvstore.cluster.replication.candidate import next_ballot
from kvstore.cluster.replication.messages import (
    Ask,
    Establish,
    HandOver,
    Prepare,
    Retiring,
    Willing,
)
from kvstore.cluster.replication.slot import Candidate, Primary
from kvstore.cluster.scheduling import catching_up, moves, scrub
from kvstore.cluster.scheduling.catching_up import UNDER_WAY_MAX
from kvstore.cluster.scheduling.digest import RANGE_BYTES
from kvstore.cluster.scheduling.handovers import HANDOVER_SLOTS_MAX
from kvstore.cluster.scheduling.sweep import QUIET_FACTOR
from kvstore.cluster.scheduling.takeovers import CANDIDATES_UNDER_LOAD_MAX, REQUESTED_MS
from tests.support.core_harness import MEMBERS, SLOT, Cluster

MANY = 160
"""More slots than are taken over, caught up or handed over at once."""


def cluster_with_many_slots() -> Cluster:
    """Return a cluster in which node 1 leads many slots."""
    return Cluster(owners=[MEMBERS] * MANY)


def count_led(c: Cluster, at: int) -> int:
    return sum(1 for _ in c.nodes[at].table.led())


# -- taking over -------------------------------------------------------------------------------


def test_a_node_answers_a_candidate_once_it_notices_the_death_too() -> None:
    """Node 2 asks before node 3 knows that node 1 is dead. That must not cost a timeout."""
    c = Cluster()
    c.hold(1, 2)
    c.hold(1, 3)
    c.nodes[2].table.peer_down(1)
    c.pass_time(0, nodes=(2,))
    c.deliver(2, 3, Ask)
    assert not c.sent(3, 2, Willing)
    c.nodes[3].table.peer_down(1)
    c.nodes[3].end_tick()
    assert c.sent(3, 2, Willing)
    c.settle()
    assert c.serves(2)


def test_a_postponed_answer_to_a_candidate_is_sent_only_once() -> None:
    c = Cluster()
    c.hold(1, 2)
    c.nodes[2].table.peer_down(1)
    c.pass_time(0, nodes=(2,))
    c.deliver(2, 3, Ask)
    for _ in range(2):
        c.nodes[3].table.peer_down(1)
        c.nodes[3].end_tick()
    assert len(c.sent(3, 2, Willing)) == 1


def test_a_candidacy_that_only_asked_ends_when_a_leader_is_known() -> None:
    """Otherwise this node's next candidacy would be delayed."""
    c = Cluster()
    c.hold(1, 2)
    c.nodes[2].table.peer_down(1)
    c.pass_time(0, nodes=(2,))
    assert isinstance(c.slot(2).role, Candidate)
    c.nodes[2].table.peer_up(1)
    c.nodes[2].table.peer_leads(1, c.nodes[1].table.led())
    assert c.slot(2).role is None
    c.isolate(1)
    c.pass_time(0, nodes=(2,))
    c.settle()
    assert c.serves(2)


def test_a_candidate_asks_again_when_the_next_leader_dies() -> None:
    c = Cluster()
    c.hold(1, 2)
    c.nodes[2].table.peer_down(1)
    c.pass_time(0, nodes=(2,))
    c.drop(2, 3)
    c.isolate(1)
    c.nodes[2].table.takeovers.add_orphans([SLOT])
    c.nodes[2].end_tick()
    c.settle()
    assert c.serves(2)


def test_a_candidate_asks_a_returning_peer_at_once() -> None:
    """Node 2 was alone, so no node had answered it."""
    c = Cluster()
    c.isolate(1)
    c.isolate(3)
    c.pass_time(0, nodes=(2,))
    c.wires.clear()
    c.release(2, 3)
    c.nodes[2].table.peer_up(3)
    c.nodes[2].end_tick()
    c.settle()
    assert c.serves(2)


def test_learning_the_next_leader_in_the_tick_of_stepping_down_leaves_no_orphan() -> None:
    c = Cluster()
    c.isolate(1)
    c.pass_time(0, nodes=(2, 3))
    c.settle()
    assert c.serves(2)
    c.release(1, 2)
    one = c.nodes[1].table
    one.receive(2, [Establish(SLOT, c.primary(2).ballot, c.primary(2).base, 0)])
    one.peer_leads(2, c.nodes[2].table.led())
    c.nodes[1].end_tick()
    assert not one.takeovers.orphans


@pytest.mark.long
def test_takeovers_are_prepared_many_in_one_frame_and_one_fsync() -> None:
    """There are fewer at once just after a death, so that slots with waiting requests do not
    queue."""
    c = cluster_with_many_slots()
    c.isolate(1)
    c.pass_time(0, nodes=(2,))
    assert len(c.sent(2, 3, Ask)) == CANDIDATES_UNDER_LOAD_MAX
    c.pass_time(REQUESTED_MS, nodes=(2,))
    assert len(c.sent(2, 3, Ask)) == MANY
    c.deliver_all()
    assert len(c.waits_for_fsync(2, Prepare)) == 2 * MANY  # to nodes 1 and 3
    c.settle()
    assert count_led(c, 2) == MANY


@pytest.mark.long
def test_a_slot_with_waiting_requests_is_taken_over_before_idle_slots() -> None:
    c = cluster_with_many_slots()
    c.isolate(1)
    c.nodes[2].table.route(MANY - 1)
    c.nodes[2].end_tick()
    asked = [ask.slot for ask in c.sent(2, 3, Ask)]
    assert asked[0] == MANY - 1
    assert len(asked) <= CANDIDATES_UNDER_LOAD_MAX


# -- catching up -------------------------------------------------------------------------------


def cluster_with_returning_node() -> Cluster:
    """Return a cluster where node 3 missed a write to each slot and can be reached again."""
    c = cluster_with_many_slots()
    c.isolate(3)
    for number in range(MANY):
        asked = c.new(c.put(1, b"k", 1).operation, slot=number)
        c.submit(1, asked)
    c.nodes[1].end_tick()
    c.settle()
    c.drop(1, 3)
    c.nodes[1].table.peer_up(3)
    c.nodes[1].end_tick()
    return c


@pytest.mark.long
def test_a_slow_peer_is_not_reminded_of_slots_that_have_yet_to_take_their_turn() -> None:
    c = cluster_with_returning_node()
    for _ in range(19):
        c.pass_time(100, nodes=(1,))
    assert len(c.sent(1, 3, Establish)) <= MANY


@pytest.mark.long
def test_a_returning_peer_catches_up_a_few_slots_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(moves, "SLOT_COST_BYTES", 0)  # no time passes here, so all is one turn
    c = cluster_with_returning_node()
    c.release(1, 3)
    most = 0
    while c.sent(1, 3, Establish):
        most = max(most, len(c.sent(1, 3, Establish)))
        c.deliver(1, 3)
        c.deliver(3, 1)
        c.sync(3)
        c.deliver(3, 1)
        c.deliver(1, 3)
        c.sync(3)
        c.deliver(3, 1)
    assert most <= UNDER_WAY_MAX
    rows = [(node.table.slots[n].position) for node in (c.nodes[1], c.nodes[3]) for n in (0, 9)]  # type: ignore[union-attr]
    assert rows[:2] == rows[2:]
    assert not c.nodes[1].table.catching_up.under_way


@pytest.mark.long
def test_a_member_that_missed_a_write_in_a_quiet_cluster_catches_up() -> None:
    c = cluster_with_many_slots()
    for _ in range(20 * 2 * QUIET_FACTOR):  # a quiet walk ends, the next one starts late
        c.pass_time(50)
    c.put(1, b"k", 1)
    c.drop(1, 3)
    establish_count = 0
    for _ in range(20 * (QUIET_FACTOR + 2)):
        c.pass_time(50, nodes=(1,))
        establish_count += len(c.sent(1, 3, Establish))
        c.settle()
    assert establish_count == 1


@pytest.mark.long
def test_a_peer_cannot_speed_up_its_catching_up_by_asking() -> None:
    """Regression: each question was answered with an Establish, hundreds at a time."""
    c = cluster_with_returning_node()
    before = len(c.sent(1, 3, Establish))
    for number in range(MANY):
        c.inject(3, 1, Ask(number, Ballot(9, 3), NO_POSITION))
    assert len(c.sent(1, 3, Establish)) == before == UNDER_WAY_MAX


@pytest.mark.long
def test_a_peer_that_missed_nothing_is_gone_over_in_bounded_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(catching_up, "CHECKED_SLOTS_MAX", MANY // 4)
    c = cluster_with_many_slots()
    c.depose(1)
    c.pass_time(100, nodes=(2, 3))
    c.settle()
    for number in range(MANY):  # all writes had arrived, only the link was down
        primary = c.nodes[2].table.slots[number].role  # type: ignore[union-attr]
        assert isinstance(primary, Primary)
        primary.durable[3] = primary.committed
    steps = 0
    c.nodes[2].table.peer_down(3)
    c.nodes[2].table.peer_up(3)
    while 3 in c.nodes[2].table.catching_up.under_way:
        assert not c.sent(2, 3, Establish)
        c.pass_time(50, nodes=(2,))
        steps += 1
    assert steps >= 3


# -- handing over ------------------------------------------------------------------------------


@pytest.mark.long
def test_slots_are_handed_back_in_bounded_numbers() -> None:
    c = cluster_with_many_slots()
    c.depose(1)
    c.pass_time(100, nodes=(2, 3))
    c.settle()
    assert count_led(c, 2) == MANY
    c.reconnect(1)
    most = 0
    for _ in range(20):
        c.pass_time(50)
        most = max(most, len(c.nodes[2].table.handovers.active))
        c.settle()
    assert count_led(c, 1) == MANY
    assert 0 < most <= HANDOVER_SLOTS_MAX


@pytest.mark.long
def test_the_next_slots_are_handed_over_as_soon_as_half_are_done_and_not_by_the_clock() -> None:
    c = cluster_with_many_slots()
    c.depose(1)
    c.pass_time(100, nodes=(2, 3))
    c.settle()
    c.reconnect(1)
    c.settle()
    c.pass_time(50)
    c.settle()
    assert count_led(c, 1) == MANY


@pytest.mark.long
def test_a_node_that_was_cut_off_learns_of_all_slots_at_once_that_others_lead_them() -> None:
    """Regression: it learned this slot by slot, from thousands of refused messages."""
    c = cluster_with_many_slots()
    c.depose(1)
    c.pass_time(100, nodes=(2, 3))
    c.settle()
    assert count_led(c, 1) == count_led(c, 2) == MANY
    asked = c.put(1, b"k", 1)
    old = pack_version(Ballot(1, 1), 0)
    c.nodes[1].table.peer_leads(2, [(number, old) for number in range(MANY)])
    assert count_led(c, 1) == MANY, "an older summary changes nothing"
    c.nodes[1].table.peer_leads(2, c.nodes[2].table.led())
    c.nodes[1].end_tick()
    assert count_led(c, 1) == 0
    assert asked.moved == [True]
    assert not c.nodes[1].table.takeovers.orphans
    assert next_ballot(c.slot(1), c.nodes[1].table._ctx).round > c.primary(2).ballot.round
    c.reconnect(1)
    c.calm_down()
    assert count_led(c, 1) == MANY


@pytest.mark.long
def test_a_leader_learns_from_its_own_summary_that_it_was_deposed() -> None:
    """A candidate got a higher ballot promised and then gave up. No client writes to the slot."""
    c = cluster_with_many_slots()
    ballot = c.primary(1).ballot
    for node in (2, 3):
        slot = c.slot(node)
        slot.promised = Ballot(ballot.round + 1, 2)
        c.nodes[node].table.peer_leads(1, [(slot.number, pack_version(ballot, 0))])
        c.nodes[node].end_tick()
    c.calm_down()
    assert c.primary(1).ballot.round > ballot.round + 1


def test_a_candidate_that_only_asks_accepts_a_handover() -> None:
    c = Cluster()
    c.depose(1)
    c.reconnect(1)
    c.settle()
    one = c.nodes[1].table
    one.takeovers.orphans[SLOT] = 0
    c.slot(1).role = Candidate(c.slot(1).promised, c.now_ms, asking=True)
    c.pass_time(50, nodes=(2,))
    assert c.sent(2, 1, HandOver)
    c.settle()
    assert c.serves(1)


@pytest.mark.long
def test_a_node_that_is_to_stop_hands_everything_over_and_gets_nothing_back() -> None:
    c = cluster_with_many_slots()
    before = c.put(1, b"k", 1)
    c.settle()
    c.nodes[1].table.handovers.retire()
    c.nodes[1].end_tick()
    assert c.sent(1, 2, Retiring)
    for _ in range(40):
        c.pass_time(50)
        c.settle()
        if not c.nodes[1].table.handovers.is_busy:
            break
    assert not c.nodes[1].table.handovers.is_busy
    assert count_led(c, 1) == 0
    assert count_led(c, 2) == MANY
    c.calm_down()
    assert count_led(c, 2) == MANY
    assert isinstance(before.answer, Done)
    assert c.value(2, b"k") == 1


def test_nothing_is_handed_to_a_node_that_stops_too() -> None:
    c = Cluster()
    c.nodes[2].table.handovers.retire()
    c.nodes[2].end_tick()
    c.settle()
    c.nodes[1].table.peer_up(2)  # as when a slow peer reads again
    c.nodes[1].table.handovers.retire()
    c.pass_time(50)
    c.settle()
    c.pass_time(50)
    c.settle()
    assert c.serves(3)


def test_a_node_that_said_late_that_it_stops_gets_its_slots_back() -> None:
    c = Cluster()
    c.depose(1)
    c.nodes[2].table.receive(1, [Retiring(1)])
    c.nodes[1].crash(0)
    c.reconnect(1)
    c.calm_down()
    assert c.serves(1)


def test_a_handover_to_a_node_that_is_to_stop_is_called_off() -> None:
    """The primary then carries out the operations that it held meanwhile."""
    c = Cluster()
    c.depose(1)
    c.reconnect(1)
    c.settle()
    c.nodes[1].table.handovers.retire()
    c.nodes[1].end_tick()
    c.pass_time(50, nodes=(2,))
    held = c.put(2, b"k", 1)
    assert c.sent(2, 1, HandOver)
    c.settle()
    assert c.serves(2)
    assert isinstance(held.answer, Done)


def test_all_nodes_may_stop_at_once() -> None:
    c = Cluster()
    for node in c.nodes.values():
        node.table.handovers.retire()
        node.end_tick()
    c.settle()
    c.pass_time(50)
    assert not any(node.table.handovers.is_busy for node in c.nodes.values())


def test_a_node_that_stopped_and_came_back_is_preferred_again() -> None:
    c = Cluster()
    c.nodes[1].table.handovers.retire()
    c.pass_time(50)
    c.settle()
    assert c.serves(2)
    c.crash(1)
    c.calm_down()
    assert c.serves(1)


@pytest.mark.parametrize("old", [1, 3])
def test_a_node_on_an_old_copy_of_its_disk_receives_the_newer_writes(
    old: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: node 1 should lead and delayed its slots each second, and node 3 stayed behind
    for ever."""
    monkeypatch.setattr(scrub, "SLOT_COST_BYTES", RANGE_BYTES)
    c = Cluster()
    copy = deepcopy(c.nodes[old].engine)
    c.put(1, b"k", "new")
    c.settle()
    if old == 1:
        c.nodes[1].table.handovers.retire()
        c.calm_down()
        c.settle()
        assert c.serves(2)
    c.nodes[old].engine = copy
    c.crash(old)
    c.reconnect(old)
    for _ in range(5):
        c.calm_down()
    assert c.value(old, b"k") == "new"
    assert c.serves(1)


def test_a_slot_may_be_announced_as_lost_twice_in_one_message() -> None:
    c = Cluster()
    leaders = c.nodes[2].table.leaders
    leaders.learn(1, c.nodes[1].table.led(), [], complete=True)
    assert leaders.learn(1, [], [SLOT, SLOT], complete=False) == ([], [SLOT])
