"""Which slots move when: limits, order, pause, throttle, and the progress that is shown."""

import msgpack
import msgspec
import pytest

from kvstore.cluster.operations import Absent, Put
from kvstore.cluster.replication import transfer
from kvstore.cluster.replication.messages import (
    Accept,
    Chunk,
    Confirm,
    Establish,
    Fetch,
    Gap,
    Install,
    Surplus,
)
from kvstore.cluster.replication.reads import ASK_REST_AFTER_MS
from kvstore.cluster.replication.slot_config import SlotConfig
from kvstore.cluster.replication.throttle import Throttle
from kvstore.cluster.scheduling import incoming_copies, moves, surplus, waves
from kvstore.cluster.scheduling.moves import Move, Moves, Stage
from tests.support.core_harness import MEMBERS, Cluster

IDS = (1, 2, 3, 4, 5)
RAW = msgspec.Raw(msgpack.packb(1))
SLOTS = 6


def cluster_with_pending_moves(wanted: tuple[int, ...] = (1, 2, 4)) -> tuple[Cluster, Moves]:
    """Return a cluster with six slots that node 1 leads and that must move to an unreachable
    node."""
    c = Cluster(owners=(MEMBERS,) * SLOTS, ids=IDS)
    table = c.nodes[1].table.moves
    table.in_flight_max = 2
    c.hold(1, 4)
    c.want(*(wanted,) * SLOTS)
    c.settle()
    return c, table


def moving_slots(c: Cluster) -> list[int]:
    """Return the slots that have started to move, according to their primary."""
    slots = c.nodes[1].table.slots
    return [slot.number for slot in slots if slot is not None and slot.config.learners]


def let_all_arrive(c: Cluster) -> None:
    c.release(1, 4)
    for _ in range(5):
        c.calm_down()


def test_a_limited_number_of_slots_moves_at_once() -> None:
    c, table = cluster_with_pending_moves()
    assert moving_slots(c) == [0, 1]
    c.calm_down()
    assert moving_slots(c) == [0, 1]
    table.in_flight_max = 3
    c.pass_time(100)
    assert moving_slots(c) == [0, 1], "new moves start together, when half of the places are free"
    table.in_flight_max = 4
    c.pass_time(100)
    assert len(moving_slots(c)) == 4
    let_all_arrive(c)
    assert all(c.holders(number) == {1, 2, 4} for number in range(SLOTS))
    assert table.done_total == SLOTS
    assert table.list_pending(SLOTS) == []


def test_a_slot_that_arrives_makes_room_for_the_next() -> None:
    c, _ = cluster_with_pending_moves()
    c.release(1, 4)
    c.pass_time(1_000)
    c.settle()
    assert all(c.nodes[1].table.slots[n].config.sets == ((1, 2, 4),) for n in range(SLOTS))  # type: ignore[union-attr]


def test_slots_that_lack_a_member_move_first() -> None:
    c = Cluster(owners=((1, 2, 3), (1, 2, 3), (1, 5, 3)), ids=IDS)
    c.isolate(5)
    c.hold(1, 4)
    c.nodes[1].table.moves.in_flight_max = 1
    c.want((1, 2, 4), (1, 2, 4), (1, 4, 3))
    assert moving_slots(c) == [2]
    assert [m.urgent for m in c.nodes[1].table.moves.list_pending(SLOTS)] == [True, False, False]


def test_a_slot_waits_for_an_owner_that_cannot_be_reached() -> None:
    c = Cluster(owners=(MEMBERS,) * 2, ids=IDS)
    c.isolate(4)
    c.nodes[1].table.moves.in_flight_max = 1
    c.want((1, 2, 4), (1, 2, 5))
    c.calm_down()
    assert c.holders(1) == {1, 2, 5}, "slot 1 takes the free place"
    assert c.holders(0) == {1, 2, 3}
    assert c.slot(1).config.learners == ()
    c.reconnect(4)
    c.calm_down()
    assert c.holders(0) == {1, 2, 4}


def test_a_move_whose_target_died_does_not_block_others() -> None:
    c = Cluster(owners=(MEMBERS,) * 2, ids=IDS)
    c.nodes[1].table.moves.in_flight_max = 1
    c.hold(1, 4)
    c.want((1, 2, 4), (1, 2, 5))
    c.settle()
    assert moving_slots(c) == [0]
    c.isolate(4)
    c.calm_down()
    assert c.holders(1) == {1, 2, 5}
    assert moving_slots(c) == [0]


@pytest.mark.parametrize(
    ("size", "iteration_bytes"),
    [
        (moves.ITERATION_BYTES_MAX * 2 // 3, moves.ITERATION_BYTES_MAX),
        (1, 2 * moves.SLOT_COST_BYTES),
    ],
    ids=["large values", "many slots"],
)
def test_one_iteration_reads_little_for_a_node_that_returns(
    size: int, iteration_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It missed a value in each slot. Together they would keep the event loop busy for long."""
    monkeypatch.setattr(moves, "ITERATION_BYTES_MAX", iteration_bytes)
    c = Cluster(owners=(MEMBERS,) * SLOTS)
    c.isolate(3)
    large = msgspec.Raw(msgpack.packb(bytes(size)))
    for number in range(SLOTS):
        c.submit(1, c.new(Put(b"k", large), slot=number))
    c.nodes[1].end_tick()
    c.settle()
    c.drop(1, 3)
    c.reconnect(3)
    c.deliver(1, 3, Establish)
    c.deliver(3, 1, Gap)
    assert len(c.sent(1, 3, Install)) == 2
    c.calm_down()
    assert {c.nodes[3].table.slots[number].sequence for number in range(SLOTS)} == {1}


def test_a_pause_stops_new_moves_and_copies() -> None:
    c, table = cluster_with_pending_moves()
    table.paused = True
    table.in_flight_max = 32
    c.release(1, 4)
    c.calm_down()
    assert moving_slots(c) == [0, 1]
    assert not c.holds(4, 0)
    table.paused = False
    let_all_arrive(c)
    assert all(c.holders(number) == {1, 2, 4} for number in range(SLOTS))


def test_a_pause_holds_for_a_later_topology_too() -> None:
    c, table = cluster_with_pending_moves()
    table.paused = True
    c.want(*((1, 2, 5),) * 3, *((1, 2),) * 3)
    c.calm_down()
    slots = c.nodes[1].table.slots
    configs = [slot.config for slot in slots if slot is not None]
    assert [config.learners for config in configs] == [(4,), (4,), (), (), (), ()]
    assert {config.sets for config in configs} == {(MEMBERS,)}


def test_a_pause_does_not_stop_at_a_joint_config() -> None:
    c = Cluster(ids=IDS)
    c.hold(1, 2)
    c.hold(1, 3)
    c.want((1,))
    c.pass_time(1_000)
    assert len(c.slot(1).config.sets) == 2
    c.nodes[1].table.moves.paused = True
    c.release(1, 2)
    c.calm_down()
    assert c.slot(1).config.sets == ((1,),)


def test_a_primary_that_moved_itself_away_asks_enough_others_about_a_read() -> None:
    """R6: its own confirmation does not count, so it needs that of one more peer."""
    c = Cluster(ids=IDS)
    c.want((2, 3, 4))
    c.settle()
    assert c.serves(1)
    asked = c.get(1, b"k")
    assert sum(len(c.sent(1, node, Confirm)) for node in (2, 3, 4)) == 2
    c.settle()
    assert isinstance(asked.answer, Absent)


def test_a_copy_takes_the_time_that_its_bytes_take(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer, "CHUNK_BYTES", 1_000)
    c = Cluster(ids=IDS)
    for number in range(20):
        c.put(1, b"%02d" % number, b"v" * 1_000)
    c.settle()
    table = c.nodes[1].table.moves
    table.throttle.set_rate(2_000)
    c.want((1, 2, 4))
    began = c.now_ms
    while not c.holds(4):
        c.pass_time(100)
        c.settle()
        assert c.now_ms - began < 30_000
    size = table.throttle.spent_total
    assert size > 20 * 1_000
    assert (c.now_ms - began) / 1_000 == pytest.approx(size / 2_000, rel=0.1)
    assert c.value(4, b"19") == b"v" * 1_000


def test_a_rate_is_changed_while_a_copy_waits_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer, "CHUNK_BYTES", 1_000)
    c = Cluster(ids=IDS)
    for number in range(20):
        c.put(1, b"%02d" % number, b"v" * 1_000)
    c.settle()
    c.nodes[1].table.moves.throttle.set_rate(10)
    c.want((1, 2, 4))
    c.calm_down()
    assert not c.holds(4)
    (move,) = c.nodes[1].table.moves.list_pending(SLOTS)
    assert 1 <= move.copied_records < 20
    c.nodes[1].table.moves.throttle.set_rate(None)
    c.calm_down()
    assert c.holds(4)


def test_a_slow_copy_is_not_restarted(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reminders come every second, but a page may wait longer for the throttle."""
    monkeypatch.setattr(transfer, "CHUNK_BYTES", 1)
    c = Cluster(ids=IDS)
    for number in range(3):
        c.put(1, b"%02d" % number, b"v" * 1_000)
    c.settle()
    c.nodes[1].table.moves.throttle.set_rate(60)
    c.want((1, 2, 4))
    for _ in range(600):
        c.pass_time(100)
        c.settle()
    assert c.holds(4)
    assert c.nodes[1].table.moves.throttle.spent_total < 1.5 * 3 * 1_100


@pytest.mark.parametrize("needs_copy", [False, True])
def test_members_that_fell_behind_are_not_throttled(needs_copy: bool) -> None:
    c = Cluster(ids=IDS)
    c.want(MEMBERS)
    c.isolate(3)
    for number in range(400):
        c.put(1, b"%d" % number, 1)
    if needs_copy:
        c.trim_log(1)
    c.settle()
    c.drop(1, 3)
    c.nodes[1].table.moves.throttle.set_rate(1)
    c.reconnect(3)
    c.calm_down()
    assert c.slot(3).generation == needs_copy
    assert c.content(3) == c.content(1)


def test_the_throttle_can_go_into_debt() -> None:
    bucket = Throttle(1_000)
    assert bucket.has_room(0)
    bucket.spend(5_000)
    assert not bucket.has_room(4_800)
    assert bucket.has_room(4_901)
    bucket.set_rate(None)
    bucket.spend(10**9)
    assert bucket.has_room(4_902)
    assert bucket.spent_total == 5_000 + 10**9


def test_a_node_receives_a_limited_number_of_copies_at_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(incoming_copies, "COPIES_IN_FLIGHT_MAX", 2)
    c, table = cluster_with_pending_moves()
    table.in_flight_max = 32
    c.pass_time(100, nodes=(1,))
    c.wire(1, 4).clear()
    c.pass_time(2_000, nodes=(1,))
    c.deliver(1, 4, Accept, Establish)
    assert len({gap.slot for gap in c.sent(4, 1, Gap)}) == 2
    let_all_arrive(c)
    assert all(c.holders(number) == {1, 2, 4} for number in range(SLOTS))


def silent_copy(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """Return a cluster whose new node 4 has had one page of a copy for twelve seconds."""
    monkeypatch.setattr(transfer, "CHUNK_BYTES", 1)
    c = Cluster(ids=IDS)
    for number in range(8):
        c.put(1, b"%02d" % number, 1)
    c.settle()
    c.want((1, 2, 4))
    c.deliver(1, 4)
    c.deliver(4, 1, Gap)
    c.deliver(1, 4, Chunk)
    assert c.waits_for_fsync(4, Fetch)
    copy = c.slot(4).copy
    assert copy is not None
    assert c.nodes[4].store.scan(copy.content.prefix, b"", 9)
    c.isolate(4)
    for _ in range(3):
        c.calm_down()
    return c


def test_a_copy_continues_after_a_silence(monkeypatch: pytest.MonkeyPatch) -> None:
    c = silent_copy(monkeypatch)
    copy = c.slot(4).copy
    assert copy is not None
    c.drop(4, 1)
    c.reconnect(4)
    c.calm_down()
    assert c.content(4) == c.content(1)
    assert copy.after == b"07", "no other copy was begun"


@pytest.mark.parametrize("reason", ["too old", "other owners", "full disk"])
def test_an_abandoned_copy_is_given_up(reason: str, monkeypatch: pytest.MonkeyPatch) -> None:
    c = silent_copy(monkeypatch)
    copy = c.slot(4).copy
    assert copy is not None
    if reason == "other owners":
        c.want(MEMBERS)
    c.nodes[4].table.set_full(full=reason == "full disk", spare_bytes=1_000)
    c.pass_time(incoming_copies.FORGET_MS if reason == "too old" else 1)
    assert c.slot(4).copy is None
    assert not c.nodes[4].store.scan(copy.content.prefix, b"", 9)


def test_a_half_copy_does_not_outlive_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer, "CHUNK_BYTES", 1)
    c = Cluster(ids=IDS)
    for number in range(8):
        c.put(1, b"%02d" % number, 1)
    c.settle()
    c.want((1, 2, 4))
    c.deliver(1, 4)
    c.deliver(4, 1, Gap)
    c.deliver(1, 4, Chunk)
    copy = c.slot(4).copy
    assert copy is not None
    c.sync(4)
    c.isolate(4)
    c.crash(4)
    c.nodes[4].end_tick()
    assert not c.nodes[4].store.scan(copy.content.prefix, b"", 9)


def test_a_node_asks_about_many_surplus_slots_in_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(surplus, "ASKED_MAX", 2)
    c = Cluster(owners=(MEMBERS,) * SLOTS, ids=IDS)
    c.hold(3, 1)
    c.wanted = ((1, 2, 4),) * SLOTS
    c.nodes[3].table.set_owners(c.wanted)
    c.nodes[3].end_tick()
    c.pass_time(1_000, nodes=(3,))
    c.pass_time(1_000, nodes=(3,))
    assert sorted(m.slot for m in c.sent(3, 1, Surplus)) == list(range(SLOTS))


@pytest.mark.long
def test_user_requests_do_not_delay_the_removal_of_surplus_slots() -> None:
    """A leaving node is out when it holds nothing. That took seconds longer than its last move."""
    count = 256
    c = Cluster(owners=(MEMBERS,) * count, ids=IDS)
    c.wanted = ((1, 2, 4),) * count
    c.nodes[3].table.moves.note_user_request(FOR_LONG)
    c.nodes[3].table.set_owners(c.wanted)
    c.pass_time(moves.WALK_MS, nodes=(3,))
    assert len({m.slot for m in c.sent(3, 1, Surplus)}) == count


def test_the_view_shows_the_stage_of_each_slot() -> None:
    c, table = cluster_with_pending_moves()
    stages = [move.stage for move in table.list_pending(SLOTS)]
    assert stages == [Stage.COPYING] * 2 + [Stage.WAITING] * 4
    assert table.list_pending(SLOTS)[0] == Move(
        0, Stage.COPYING, MEMBERS, (4,), (1, 2, 4), False, 0, 0
    )
    assert table.list_pending(SLOTS)[5] == Move(
        5, Stage.WAITING, MEMBERS, (), (1, 2, 4), False, 0, 0
    )
    assert c.nodes[2].table.moves.list_pending(SLOTS) == [], "only the primary lists its moves"


def test_a_pending_move_counts_the_copied_records() -> None:
    c = Cluster(ids=IDS)
    for number in range(7):
        c.put(1, b"%d" % number, number)
    c.settle()
    c.want((1, 2, 4))
    c.deliver(1, 4)
    c.deliver(4, 1, Gap)
    (move,) = c.nodes[1].table.moves.list_pending(SLOTS)
    assert move.copied_records == 7
    assert move.copied_bytes == c.nodes[1].table.moves.throttle.spent_total > 7 * 26


def test_the_view_shows_no_copies_after_all_have_arrived() -> None:
    """Regression: they were shown until the next walk, next to "all slots are in place"."""
    c, table = cluster_with_pending_moves()
    c.pass_time(moves.WALK_MS)
    assert table.copies_pending == SLOTS
    c.release(1, 4)
    while table.pending:
        c.pass_time(10)
        c.settle()
    assert table.copies_pending == 0


def test_pending_moves_are_listed_without_a_walk() -> None:
    c, table = cluster_with_pending_moves()
    assert table.pending == SLOTS
    assert [move.stage for move in table.list_pending(3)] == [Stage.COPYING] * 2 + [Stage.WAITING]
    assert table.copies_pending == SLOTS
    let_all_arrive(c)
    assert (table.pending, table.list_pending(3)) == (0, [])


FOR_LONG = 1 << 40
"""A time until which users send requests."""


def test_fewer_slots_move_at_once_while_users_send_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(waves, "SLOTS_UNDER_LOAD_MAX", 2)
    c, table = cluster_with_pending_moves()
    table.in_flight_max = 32
    table.note_user_request(FOR_LONG)
    c.pass_time(1_000, nodes=(1,))
    assert sum(move.stage is Stage.COPYING for move in table.list_pending(SLOTS)) == 2, (
        "no new ones"
    )
    let_all_arrive(c)
    assert table.done_total == SLOTS, "a few slots at a time still move"
    table.note_user_request(-FOR_LONG)
    c.hold(1, 3)
    c.want(*(MEMBERS,) * SLOTS)
    assert sum(move.stage is Stage.COPYING for move in table.list_pending(SLOTS)) == SLOTS


@pytest.mark.parametrize(("asked_ms", "rests"), [(FOR_LONG, True), (-FOR_LONG, False)])
def test_waves_have_rests_between_them_while_users_send_requests(
    asked_ms: int, rests: bool
) -> None:
    c, table = cluster_with_pending_moves()
    table.note_user_request(asked_ms)
    c.pass_time(400, nodes=(1,))
    c.release(1, 4)
    for _ in range(40):
        if table.done_total < 2:  # the first wave
            c.pass_time(50)
            c.settle()
    assert (table.done_total == 2) is rests, "the next wave follows at once only without rests"
    let_all_arrive(c)
    assert table.done_total == SLOTS


def test_a_late_tick_looks_at_a_part_of_the_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(moves, "WALK_PART_MAX", 2)
    monkeypatch.setattr(moves, "FIRST_CHECK_SLOTS", 0)
    c, table = cluster_with_pending_moves()
    looks = 0
    while not table.is_surveyed:
        looks += 1
        assert table.pending <= 2 * looks
        c.pass_time(10_000, nodes=(1,))
    assert 2 * looks == SLOTS
    let_all_arrive(c)


def test_slots_that_are_led_after_a_quiet_walk_are_counted_soon() -> None:
    """Regression: a restarted node showed 0 bytes left for 5 seconds, until it led its slots."""
    c, _ = cluster_with_pending_moves()
    c.want(*(MEMBERS,) * SLOTS)
    c.calm_down()
    c.wanted = ((1, 2, 4),) * SLOTS
    c.crash(1)
    table = c.nodes[1].table.moves
    c.pass_time(moves.WALK_MS, nodes=(1,))
    assert (table.is_surveyed, table.pending) == (True, 0)
    c.settle()
    while not table.pending:
        c.pass_time(100)
        c.settle()
    c.pass_time(moves.WALK_MS)
    assert table.copies_pending == SLOTS


def test_without_a_rate_moves_do_not_give_way_to_users() -> None:
    c, table = cluster_with_pending_moves()
    table.in_flight_max = 32
    table.throttle.set_rate(None)
    table.note_user_request(FOR_LONG)
    c.pass_time(1_000, nodes=(1,))
    assert sum(move.stage is Stage.COPYING for move in table.list_pending(SLOTS)) == SLOTS


def report_disk(c: Cluster, node: int, *, full: bool) -> None:
    """Report this node's disk as full, as it tells the others."""
    c.nodes[node].table.set_full(full=full, spare_bytes=1 << 20)
    c.nodes[node].end_tick()
    c.settle()


def test_no_slot_moves_to_a_node_with_a_full_disk() -> None:
    c = Cluster(owners=(MEMBERS,) * SLOTS, ids=IDS)
    report_disk(c, 4, full=True)
    c.want(*((1, 2, 4),) * SLOTS)
    c.calm_down()
    assert moving_slots(c) == []
    assert c.nodes[1].table.moves.pending == SLOTS
    report_disk(c, 4, full=False)
    let_all_arrive(c)
    assert c.nodes[1].table.moves.done_total == SLOTS


def test_a_target_whose_disk_fills_midway_takes_no_more_copies_and_holds_up_no_others() -> None:
    c, table = cluster_with_pending_moves()
    (first, second) = moving_slots(c)
    report_disk(c, 4, full=True)
    c.release(1, 4)
    report_disk(c, 4, full=True)
    c.pass_time(3_000)
    c.settle()
    copied = [s.number for s in c.nodes[4].table.slots if s is not None and s.holds_state]
    assert copied == [], "no new copy begins"
    assert moving_slots(c) == [first, second]
    elsewhere = ((1, 2, 4),) * (SLOTS - 1) + ((1, 2, 5),)
    c.want(*elsewhere)
    for _ in range(5):
        c.calm_down()
    assert table.done_total == 1, "moves to another node continue"
    asked = c.put(1, b"meanwhile", 1)
    c.settle()
    assert asked.answer is not None
    report_disk(c, 4, full=False)
    let_all_arrive(c)
    assert table.done_total == SLOTS
    assert not moving_slots(c)


def test_a_primary_that_is_cut_off_while_joint_is_replaced_and_the_change_is_ended() -> None:
    c, table = cluster_with_pending_moves()
    c.release(1, 4)
    while not any(s is not None and len(s.config.sets) == 2 for s in c.nodes[2].table.slots):
        c.pass_time(100)
        c.deliver_all()
        c.sync(2, 3, 4)
        c.sync(1)
    c.isolate(1)
    stale = c.ask(1, Put(b"k", RAW))
    for _ in range(8):
        c.pass_time(2_000, nodes=(2, 3, 4, 5))
        c.settle()
    led = [number for number, _ in c.nodes[2].table.led()]
    assert led == list(range(SLOTS)), "the other members lead all slots"
    assert stale.answer is None, "an isolated primary acknowledges nothing"
    c.reconnect(1)
    for _ in range(8):
        c.calm_down()
    for node in (1, 2, 4):
        slots = [s for s in c.nodes[node].table.slots if s is not None]
        assert {s.config for s in slots} == {SlotConfig(((1, 2, 4),))}
    assert not any(s is not None and s.holds_state for s in c.nodes[3].table.slots)
    assert table.pending == 0


def test_a_read_in_progress_begins_again_when_the_last_other_member_leaves() -> None:
    c = Cluster()
    read = c.get(1, b"k")
    for node in (2, 3):
        c.drop(1, node, Confirm)
    c.want((1,))
    c.settle()
    assert c.slot(1).config == SlotConfig(((1,),))
    assert read.answer is None
    c.pass_time(ASK_REST_AFTER_MS, nodes=(1,))
    assert read.moved == [True]
    assert c.get(1, b"k").answer == Absent()


def test_a_leaving_node_receives_no_copies() -> None:
    """It removes itself when it holds nothing, and another node may not know yet that it leaves."""
    c = Cluster(owners=[(1,)], ids=(1, 2))
    c.nodes[2].table.moves.incoming.are_refused = True
    c.want((2,))
    c.calm_down()
    assert c.holders() == {1}
    c.nodes[2].table.moves.incoming.are_refused = False
    c.calm_down()
    assert c.holders() == {2}
