"""Rule 19 of the protocol: a slot goes on with the copies that are left."""

import pytest

from kvstore.cluster.ballot import Ballot
from kvstore.cluster.operations import Absent, Code, Done, Failed, Incr, Stale
from kvstore.cluster.replication.changes import WatchState
from kvstore.cluster.replication.held_copies import Rescue
from kvstore.cluster.replication.messages import Accept, Refuse
from kvstore.cluster.replication.slot import Slot
from kvstore.cluster.replication.survivors import held_copy, plan_rescues
from tests.support.core_harness import SLOT, Cluster


def plan(c: Cluster, *survivors: int) -> list[Rescue]:
    copies = {me: held_copy(c.nodes[me].table.slots[SLOT]) for me in survivors}
    return plan_rescues({me: [copy] if copy else [] for me, copy in copies.items()}, 1)[0]


def accept_loss(c: Cluster, *lost: int) -> Rescue:
    """Cut these nodes off, but not from each other, and rescue the slot on the others."""
    survivors = [me for me in c.ids if me not in lost]
    for gone in lost:
        for me in survivors:
            c.hold(me, gone)
            c.drop(me, gone)
            c.drop(gone, me)
            c.nodes[me].table.peer_down(gone)
    (order,) = plan(c, *survivors)
    chosen = c.nodes[order.members[0]]
    chosen.table.rescue(order)
    chosen.end_tick()
    c.settle()
    return order


def with_a_write_that_3_lacks() -> Cluster:
    c = Cluster()
    c.put(1, b"old", 1)
    c.settle()
    c.hold(1, 3)
    c.put(1, b"lost", 1)
    c.put(1, b"lost", 2)
    c.settle()
    return c


def test_r19_the_last_copy_serves_and_fills_new_members() -> None:
    c = Cluster(ids=(1, 2, 3, 4, 5))
    c.put(1, b"old", 1)
    c.settle()
    accept_loss(c, 1, 2)
    put = c.put(3, b"new", 2)
    c.settle()
    assert isinstance(put.answer, Done)
    assert plan(c, 3, 4, 5) == [], "a second run finds nothing to do"
    c.want((3, 4, 5))
    c.calm_down()
    assert c.slot(3).config.sets == ((3, 4, 5),)
    assert c.content(3) == c.content(4) == c.content(5)
    assert (c.value(5, b"old"), c.value(5, b"new")) == (1, 2)


def test_r19_a_slot_with_a_quorum_is_left_alone() -> None:
    assert plan(with_a_write_that_3_lacks(), 2, 3) == []


def test_r19_the_newest_of_the_surviving_copies_counts() -> None:
    members = (1, 2, 3, 4, 5)
    c = Cluster(owners=[members], ids=members)
    c.hold(1, 4)
    c.put(1, b"k", 1)
    c.settle()
    assert accept_loss(c, 1, 2, 3).members == (5, 4)
    assert c.serves(5)
    assert c.value(4, b"k") == 1


def test_r19_a_former_member_does_not_take_itself_for_the_last_one() -> None:
    c = Cluster(ids=(1, 2, 3, 4))
    c.isolate(3)
    c.want((1, 2, 4))
    c.calm_down()
    c.put(1, b"k", 1)
    c.settle()
    assert c.slot(3).config.sets == ((1, 2, 3),)
    c.reconnect(3)
    accept_loss(c, 1, 2)
    assert (c.serves(3), c.serves(4)) == (False, True)
    assert c.value(3, b"k") == 1


def test_r19_a_survivor_that_has_left_the_slot_makes_no_quorum() -> None:
    c = Cluster(ids=(1, 2, 3, 4))
    c.isolate(3)
    c.want((1, 3, 4))
    c.calm_down()
    assert (c.holds(2), c.slot(3).config.members) == (False, (1, 2, 3))
    c.reconnect(3)
    accept_loss(c, 1, 4)
    assert c.serves(3)


def test_r19_an_uncommitted_config_does_not_hide_a_quorum() -> None:
    c = Cluster(ids=(1, 2, 3, 4, 5))
    c.hold(1, 2)
    c.hold(1, 3)
    c.want((1, 4, 5))
    for _ in range(3):  # the learners are committed, the joint config stays with node 1
        if len(c.slot(1).config.sets) == 1:
            c.deliver(1, 2, Accept)
            c.sync(2)
            c.deliver(2, 1)
            c.calm_down()
    assert [len(c.slot(me).config.sets) for me in (1, 2, 3)] == [2, 1, 1]
    assert plan(c, 1, 2, 3) == []


def test_r19_a_slot_without_any_copy_begins_empty() -> None:
    c = Cluster(ids=(1, 2, 3, 4))
    c.put(1, b"k", 1)
    c.settle()
    assert accept_loss(c, 1, 2, 3).copy is None
    get = c.get(4, b"k")
    c.settle()
    assert isinstance(get.answer, Absent)


def test_r19_a_damaged_copy_is_not_rescued() -> None:
    c = Cluster()
    c.slot(3).damaged = True
    copy = held_copy(c.slot(3))
    assert copy is not None
    assert plan_rescues({3: [copy]}, 1) == ([], [SLOT])


def test_r19_a_slot_that_is_or_was_served_since_the_plan_is_refused() -> None:
    c = Cluster()
    (order,) = plan(c, 3)
    assert not c.nodes[3].table.can_rescue(order)
    c.depose(1)
    c.isolate(3)
    c.nodes[3].table.peer_down(2)
    assert not c.nodes[3].table.can_rescue(order)


def test_r19_a_primary_without_a_quorum_may_have_proposed_more_since_the_plan() -> None:
    c = Cluster(ids=(1, 2, 3, 4, 5))
    for lost in (2, 3):
        c.isolate(lost)
    (order,) = plan(c, 1, 4, 5)
    with pytest.MonkeyPatch.context() as patch:  # it has not noticed the loss yet
        patch.setattr("kvstore.cluster.replication.reconfigure.is_quorum", lambda *_: True)
        c.want((1, 4, 5))
        c.calm_down()
    assert c.slot(1).config.learners == (4, 5)
    c.nodes[1].table.rescue(order)
    c.calm_down()
    assert (c.serves(1), c.slot(1).config.sets) == (True, ((1, 4, 5),))


@pytest.mark.parametrize("keep", [0, 1])
def test_r19_a_crash_leaves_the_old_era_or_the_new_one(keep: int) -> None:
    c = with_a_write_that_3_lacks()
    for lost in (1, 2):
        c.isolate(lost)
    c.sync(3)
    (order,) = plan(c, 3)
    c.nodes[3].table.rescue(order)
    c.nodes[3].end_tick()
    c.crash(3, keep=keep)
    c.calm_down()
    assert c.serves(3) == bool(keep)
    assert plan(c, 3) == ([] if keep else [order])
    assert c.value(3, b"old") == 1


def lost_nodes_return() -> Cluster:
    """The lost nodes hear of the new ballot, and then elect one of them: they are a quorum."""
    c = with_a_write_that_3_lacks()
    accept_loss(c, 1, 2)
    c.put(3, b"new", 1)
    c.settle()
    for me in (1, 2):
        c.crash(me)
        c.inject(3, me, Refuse(SLOT, c.slot(3).promised))
        c.nodes[me].table.peer_down(3)
    c.calm_down()
    c.reconnect(3)
    c.calm_down()
    return c


def test_r19_lost_nodes_that_return_change_nothing() -> None:
    c = lost_nodes_return()
    assert [(c.value(me, b"lost"), c.value(me, b"new")) for me in c.ids] == [(None, 1)] * 3


def test_r19_without_eras_they_would(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Slot, "may_lead", property(lambda slot: slot.holds_state))
    assert lost_nodes_return().value(3, b"new") is None


def test_r19_ballots_that_the_survivor_never_saw_are_lower() -> None:
    c = with_a_write_that_3_lacks()
    accept_loss(c, 1, 2)
    c.inject(1, 3, Accept(SLOT, Ballot(1_000, 1), 2, b"", [], None))
    assert c.serves(3)
    assert c.sent(3, 1, Refuse)


def test_r19_a_client_that_knew_a_lost_position_writes_nothing_twice() -> None:
    c = with_a_write_that_3_lacks()
    seen = c.version(1)
    accept_loss(c, 1, 2)
    first = c.incr(3, b"n", seen=seen)
    retry = c.retry(3, c.new(Incr(b"n", 1), seen=seen))
    c.settle()
    assert isinstance(first.answer, Stale)
    assert isinstance(retry.answer, Failed)
    assert retry.answer.code is Code.UNKNOWN
    assert c.value(3, b"n") is None


def test_r19_a_watcher_is_told_to_read_the_slot_again() -> None:
    c = with_a_write_that_3_lacks()
    heard = c.slot(1).sequence
    accept_loss(c, 1, 2)
    c.nodes[3].table.watches.start("watcher", SLOT, heard)
    c.nodes[3].end_tick()
    assert [notice.state for notice in c.nodes[3].watched] == [WatchState.TOO_OLD]
