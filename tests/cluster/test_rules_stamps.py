"""Rules 47 and 48 of the protocol, on three slots with one primary."""

from array import array

import pytest
from msgspec.structs import replace

from kvstore.cluster.old_forms import UNKNOWN_STAMP, range_conflict, scan_within, with_ranges
from kvstore.cluster.operations import (
    ABSENT,
    Atomic,
    Check,
    Delete,
    Done,
    Scan,
    Validation,
    is_stamp,
)
from kvstore.cluster.replication import groups, journal, validation
from kvstore.cluster.replication.journal import Journal
from kvstore.cluster.replication.messages import Confirmed
from tests.cluster.test_rules_transactions import A, B, Slots, put
from tests.cluster.test_rules_validation import ONE_PRIMARY, SEATS, positions, validate
from tests.simulation.scenarios.transactions.test_transaction_races import renew_ballot_of_home

ONE_NODE = [(1,)] * 4


@pytest.fixture
def c():
    return Slots(ONE_PRIMARY)


def merge(c, slots=(0, 1, 2), since=b""):
    packed = array("H", slots).tobytes()
    scan = Scan(slots[0], b"seat:", b"", limit=10, values=True, slots=packed, positions=True)
    return c.run(replace(scan_within(scan, b"\0", b"", reverse=False), since=since)).answer


def verdict(c, stamp, first=0, prefix=b"seat:"):
    answer = validate(c, first, {first: stamp}, prefix=prefix)
    assert answer.positions == {first: stamp}
    if answer.has_unknown_stamp:
        assert not answer.is_unchanged
        return "unknown"
    return "unchanged" if answer.is_unchanged else "changed"


def booking(stamp):
    return with_ranges(Atomic([put(SEATS[0], 1)]), [Validation({0: stamp}, prefix=b"seat:")])


def test_no_position_is_a_stamp(c):
    assert is_stamp(merge(c).stamp)
    assert not any(map(is_stamp, positions(c).values()))


def test_writes_outside_the_range_or_the_group_are_no_change(c):
    stamp = merge(c, (0, 1)).stamp
    c.run(put(B, 1))
    c.run(put(SEATS[2], 1))
    assert verdict(c, stamp) == "unchanged"
    assert merge(c, (0, 1), since=stamp).is_unchanged


def test_a_key_of_the_system_slot_is_no_change(c):
    stamp = merge(c).stamp
    c.submit(1, c.new(put(SEATS[0], 1), slot=3))
    c.nodes[1].end_tick()
    c.settle()
    assert c.nodes[1].table.slots[3].sequence
    assert verdict(c, stamp) == "unchanged"


def test_a_key_that_came_and_went_is_a_change(c):
    stamp = merge(c).stamp
    c.run(put(SEATS[1], 1))
    c.run(Delete(SEATS[1]))
    assert verdict(c, stamp) == "changed"
    assert not merge(c, since=stamp).is_unchanged


def test_a_transaction_is_a_change_while_it_locks_and_after_it_has_finished(c):
    stamp = merge(c).stamp
    c.unfinished(put(A, 1), put(SEATS[1], 1))
    assert verdict(c, stamp) == "changed"
    assert not merge(c, since=stamp).is_unchanged
    c.stop()
    c.wait(100)
    c.assert_clean()
    assert verdict(c, stamp) == "changed"


def test_hidden_records_and_new_groups_are_no_change_of_the_empty_prefix(c):
    stamp = merge(c, (1, 2)).stamp
    merge(c, (0, 1))
    c.transact(put(A, 1), Check(B, ABSENT))
    assert verdict(c, stamp, first=1, prefix=b"") == "unchanged"


def test_a_new_ballot_in_any_slot_ends_the_group(c):
    stamp = merge(c, (1, 0)).stamp
    renew_ballot_of_home(c)
    c.wait(100)
    assert not merge(c, (1, 0), since=stamp).is_unchanged
    assert verdict(c, stamp, first=1) == "unknown"


def test_a_later_group_with_the_same_number_does_not_know_the_stamp(c, monkeypatch):
    monkeypatch.setattr(groups, "GROUPS_MAX", 1)
    stamp = merge(c).stamp
    assert merge(c, (0, 1)).stamp[:-6] == stamp[:-6]
    c.run(put(SEATS[2], 1))
    assert verdict(c, stamp) == "unknown"


def test_a_stamp_counts_only_under_its_first_slot(c):
    assert verdict(c, merge(c).stamp, first=1) == "unknown"


def test_a_trimmed_journal_does_not_know_the_stamp(monkeypatch):
    monkeypatch.setattr(journal, "HALF_BYTES", 0)
    c = Slots(ONE_PRIMARY)
    stamp = merge(c).stamp
    for key in (SEATS[1], A, B):
        c.run(put(key, 1))
    assert verdict(c, stamp) == "unknown"
    assert not merge(c, since=stamp).is_unchanged


def test_the_journal_keeps_its_newest_half_and_no_more_than_two(monkeypatch):
    monkeypatch.setattr(journal, "HALF_BYTES", 10 * (journal.KEY_OVERHEAD_BYTES + 3))
    keys, kept = [b"%03d" % number for number in range(100)], Journal()
    for end, key in enumerate(keys, 1):
        kept.add([key], len(key))
        assert kept.since(max(end - 10, 0)) == keys[:end][-10:]
        assert kept.since(end - 23) is kept.since(end + 1) is None


def test_the_answer_waits_for_a_quorum(c):
    stamp = merge(c).stamp
    c.stop(Confirmed)
    assert validate(c, 0, {0: stamp}, prefix=b"seat:") is None


def test_many_stamps_are_validated_in_steps(c, monkeypatch):
    since = {0: merge(c, (0, 1)).stamp, 2: merge(c, (2,)).stamp}
    monkeypatch.setattr(validation, "STEP_BYTES", 1)
    answer = validate(c, 0, since, prefix=b"seat:")
    assert (answer.is_unchanged, answer.positions, answer.unfinished) == (True, since, [2])


def test_one_node_validates_a_stamp_in_the_deciding_step():
    c = Slots(ONE_NODE)
    stamp = merge(c).stamp
    assert type(c.run(booking(stamp)).answer) is Done
    assert c.run(booking(stamp)).answer == range_conflict(0)
    c.nodes[1].table.reads.groups.by_numbers.clear()
    assert c.run(booking(stamp)).answer == UNKNOWN_STAMP


def test_a_stamp_of_replicated_slots_needs_a_confirmation_before_the_decision():
    c = Slots([(1,), *ONE_PRIMARY[1:]])
    assert c.run(booking(merge(c).stamp)).answer is None
