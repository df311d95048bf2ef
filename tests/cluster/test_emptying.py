"""Rule 11: a member deletes its outdated content if a full copy does not fit beside it."""

import pytest
from msgspec.structs import replace

from kvstore.cluster.records import is_intact
from kvstore.cluster.replication import transfer
from kvstore.cluster.replication.emptying import EMPTIED_RECORD, may_empty
from kvstore.cluster.replication.messages import Chunk
from kvstore.cluster.replication.survivors import held_copy, plan_rescues
from kvstore.node.status.health import Health
from tests.cluster.test_continued_copies import exchange, lose_primary, small_sizes  # noqa: F401
from tests.cluster.test_long_logs import assert_equal, fall_behind, miss, write
from tests.simulation.runtime.machines import SimClock
from tests.simulation.runtime.process_loop import Universe
from tests.support.core_harness import SLOT, Cluster

HALF_THE_SLOT_BYTES = 2_000
PLENTY = 1 << 30


def set_spare(c, spare_bytes, *, full=False):
    c.nodes[3].table.set_full(full=full, spare_bytes=spare_bytes)


def behind(spare_bytes=HALF_THE_SLOT_BYTES):
    """Return a cluster in which node 3 has 100 keys, and needs a full copy."""
    c = Cluster()
    write(c, 100, keys=100)
    fall_behind(c, 20)
    set_spare(c, spare_bytes)
    return c


def emptied():
    c = behind()
    exchange(c, lambda: c.slot(3).is_emptied)
    return c


def waits(c):
    return SLOT in c.nodes[3].table.disks.waiting


def problems(c):
    node = c.nodes[3]
    return Health(node.table, None, node.engine, str, SimClock(Universe())).problems()


def assert_keeps_its_content(c):
    before = c.content(3)
    exchange(c, lambda: waits(c))
    assert not c.slot(3).damaged
    assert c.content(3) == before
    assert "kvstore replace" in problems(c)[0]


def test_r11_an_emptied_member_continues_its_copy_once_the_space_is_free():
    c = emptied()
    copy = c.slot(3).copy
    stored_bytes = copy.stored_bytes
    c.release(1, 3)
    c.calm_down()
    assert c.slot(3).copy is copy
    assert copy.stored_bytes < HALF_THE_SLOT_BYTES
    set_spare(c, PLENTY)
    c.calm_down()
    assert_equal(c)
    assert copy.stored_bytes > stored_bytes + HALF_THE_SLOT_BYTES
    assert not c.slot(3).damaged
    assert problems(c) == []


@pytest.mark.parametrize("restarts", [False, True])
def test_r11_an_emptied_member_keeps_its_position_and_is_not_reported_as_damaged(restarts):
    c = behind()
    before = c.slot(3).row(), c.position(3)
    exchange(c, lambda: c.slot(3).is_emptied)
    if restarts:
        c.crash(3)
    assert (c.slot(3).row(), c.position(3)) == (replace(before[0], damaged=True), before[1])
    scrub = c.nodes[3].table.scrub
    assert (scrub.damaged, scrub.damaged_copies()) == (0, set())
    assert problems(c) == [
        f"slot {SLOT} is being copied again: its outdated copy was deleted to make room"
    ]
    set_spare(c, PLENTY)
    c.release(1, 3)
    c.calm_down()
    assert_equal(c)
    assert scrub.repaired_total == 0


def test_the_node_knows_when_pages_are_not_stored():
    c = behind()
    table = c.nodes[3].table
    exchange(c, lambda: c.slot(3).copy is not None)
    assert not table.lacks_room(SLOT)
    exchange(c, lambda: c.slot(3).copy.counted_to is not None)
    assert table.lacks_room(SLOT)
    exchange(c, lambda: c.slot(3).is_emptied)
    assert table.lacks_room(SLOT)


def test_r11_a_slot_with_an_emptied_member_survives_its_primary():
    c = emptied()
    set_spare(c, PLENTY)
    lose_primary(c)
    c.calm_down()
    assert c.serves(2)
    assert_equal(c, (2, 3))


def test_r19_an_emptied_member_is_not_rescued():
    c = emptied()
    _, left_stopped = plan_rescues({3: [held_copy(c.slot(3))]}, SLOT + 1)
    assert left_stopped == [SLOT]
    assert not is_intact(EMPTIED_RECORD), "a reader that ignores the mark must notice"


def test_r11_content_stays_if_the_copy_fits_beside_it():
    c = behind(spare_bytes=3 * HALF_THE_SLOT_BYTES)
    exchange(c, lambda: c.slot(3).damaged or c.slot(3).generation == 1)
    assert_equal(c)


def test_r11_content_stays_if_the_copy_would_not_fit_without_it_either():
    c = Cluster()
    write(c, 10, keys=10)
    fall_behind(c, 100, keys=100)
    set_spare(c, HALF_THE_SLOT_BYTES)
    assert_keeps_its_content(c)


def test_r11_content_stays_if_the_source_vouches_for_no_other_copy(monkeypatch):
    monkeypatch.setattr(transfer, "others_hold", lambda *_: -1)
    assert_keeps_its_content(behind())


def test_r21_content_stays_if_its_last_record_is_damaged():
    c = behind()
    c.rot(3, b"99")
    assert_keeps_its_content(c)


def test_r11_only_content_below_a_quorum_of_the_others_may_be_deleted():
    c = Cluster()
    write(c, 3)
    ballot, sequence = c.position(3)

    def allows(others_hold, ballot=ballot):
        chunk = Chunk(SLOT, ballot, None, sequence + 1, b"", [], False, others_hold=others_hold)
        return may_empty(c.slot(3), chunk, c.nodes[3].table._ctx)

    assert allows(sequence + 1)
    assert not allows(sequence)
    assert not allows(-1, ballot._replace(round=9))
    assert allows(0, ballot._replace(round=9))
    set_spare(c, 100, full=True)
    assert not allows(sequence + 1)


def test_r11_the_receiver_does_not_count_among_the_others():
    c = Cluster()
    write(c, 3)
    ballot, sequence = c.position(2)
    miss(c, 5, node=2)
    assert transfer.others_hold(c.slot(1), ballot, 3) == sequence
    assert transfer.others_hold(c.slot(1), ballot, 2) == sequence + 5


def test_r18_an_emptied_member_counts_in_an_election_if_a_damaged_one_is_ahead():
    c = emptied()
    c.put(1, b"1", "never committed")
    c.drop(1, 2)
    c.drop(1, 3)
    c.slot(1).mark_damaged(c.nodes[1].table.scrub._ctx)  # as a rebuild does
    c.nodes[1].end_tick()
    c.sync(1)
    c.reconnect(3)
    c.crash(1)
    set_spare(c, PLENTY)
    c.calm_down()
    c.calm_down()
    assert any(map(c.serves, (1, 2, 3)))
    assert_equal(c)
