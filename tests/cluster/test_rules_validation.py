"""Rule 33 of the protocol, on the three slots of `test_rules_transactions`."""

import pytest

from kvstore.cluster.old_forms import range_conflict, with_ranges
from kvstore.cluster.operations import (
    ABSENT,
    Atomic,
    Check,
    Code,
    Conflict,
    Delete,
    Done,
    Get,
    Scan,
    Validated,
    Validation,
)
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.records import record_version
from kvstore.cluster.replication import validation
from kvstore.cluster.replication.messages import Confirmed
from kvstore.cluster.replication.scan import position_of
from kvstore.cluster.replication.slot import Confirmation
from kvstore.cluster.replication.steps import Lock
from kvstore.cluster.replication.store import Damage
from tests.cluster.test_rules_transactions import A, B, Slots, key_in, put
from tests.simulation.scenarios.transactions.test_transaction_races import renew_ballot_of_home

SEATS = [key_in(slot, b"seat:") for slot in range(3)]
ONE_PRIMARY = [(1, 2, 3)] * 4


@pytest.fixture
def c():
    return Slots()


@pytest.fixture(params=[{"keys": SEATS}, {"prefix": b"seat:"}], ids=["keys", "range"])
def seats(request):
    return request.param


def positions(c, slots=range(3)):
    return {n: position_of(c.nodes[c.leader(n)].table.slots[n]) for n in slots}


def request_for(slot, condition):
    return Scan(slot, b"", b"", limit=0, values=False, validation=condition)


def validate(c, slot, since, **fields):
    return c.run(request_for(slot, Validation(since, **fields))).answer


def test_other_writes_are_no_change_and_the_position_advances(c, seats):
    since = positions(c)
    c.run(put(B, 1))
    written = positions(c)
    answer = validate(c, 1, since, **seats)
    assert (answer.is_unchanged, answer.positions) == (True, {1: written[1]})
    assert positions(c) == written


def test_a_key_that_came_and_went_is_a_change(c, seats):
    since = positions(c)
    c.run(put(SEATS[1], 1))
    c.run(Delete(SEATS[1]))
    assert not validate(c, 1, since, **seats).is_unchanged


def test_only_an_exclusive_lock_is_a_change(c, seats):
    since = positions(c)
    c.unfinished(put(A, 1), put(SEATS[1], 1), Check(SEATS[2], ABSENT))
    assert not validate(c, 1, since, **seats).is_unchanged
    assert validate(c, 2, since, **seats).is_unchanged


def test_hidden_records_are_no_change_of_the_empty_prefix(c):
    since = positions(c)
    c.transact(put(A, 1), Check(B, ABSENT))
    assert validate(c, 1, since).is_unchanged


def test_a_new_ballot_leaves_doubt(c, seats):
    since = positions(c)
    renew_ballot_of_home(c)
    c.wait(100)
    c.run(put(A, 1))
    answer = validate(c, 0, since, **seats)
    assert (answer.is_unchanged, answer.positions) == (False, positions(c, [0]))


def test_a_trimmed_log_leaves_doubt(c, seats):
    since = positions(c)
    for value in range(10):
        c.put(1, A, value)
    c.trim_log(1)
    c.settle()
    assert not validate(c, 0, since, **seats).is_unchanged


@pytest.mark.parametrize("has_change", [False, True])
def test_the_old_part_of_a_long_log_validates_a_range_but_no_keys(c, has_change):
    """It is cheaper to read the keys again."""
    since = positions(c)
    for key in SEATS[:1] * has_change + [A] * 10:
        c.put(1, key, 1)
    c.settle()
    assert validate(c, 0, since, prefix=b"seat:").is_unchanged != has_change
    assert not validate(c, 0, since, keys=SEATS).is_unchanged


def test_an_unreadable_log_leaves_doubt(monkeypatch, seats):
    def unreadable(*_):
        raise Damage("block checksum mismatch")

    c = Slots([(1,)] * 4)
    since = positions(c)
    c.run(put(A, 1))
    monkeypatch.setattr(type(c.nodes[1].table.reads.ctx.store), "log_entries", unreadable)
    doubt = Validated(is_unchanged=False, positions=positions(c), unfinished=[])
    assert validate(c, 0, since, **seats) == doubt
    assert validate(c, 0, doubt.positions, **seats).is_unchanged


def test_the_answer_waits_for_a_quorum(c, seats):
    c.stop(Confirmed)
    assert validate(c, 0, positions(c), **seats) is None


@pytest.mark.parametrize("has_change", [False, True])
def test_long_logs_are_read_in_steps(monkeypatch, has_change):
    monkeypatch.setattr(validation, "STEP_BYTES", 100)
    c = Slots(ONE_PRIMARY)
    since = positions(c)
    for key in [A, B] * 10 + SEATS[1:2] * has_change:
        c.write(put(key, 1))
    steps = 0
    while since:
        answer = validate(c, min(since), since, prefix=b"seat:")
        since = {slot: answer.positions[slot] for slot in answer.unfinished}
        steps += 1
    assert steps > 3
    assert answer.is_unchanged != has_change


# -- validations that another node forwards with its own confirmation (R6) -------------------------


def is_answered_without_asking(c, voter, votes):
    node = c.nodes[c.leader(0)]
    condition = Validation(positions(c, [0]), prefix=b"seat:")
    node.table.reads.join_validation(condition, "ticket", Confirmation(voter, votes))
    has_to_ask = bool(node.table.reads.next)
    node.table.reads.next.clear()
    node.table.take_outputs()
    return not has_to_ask


def test_a_member_that_forwards_a_validation_confirms_it():
    c = Slots([(1, 2, 3), (4, 2, 3), (1, 2, 3), (1, 2, 3)])
    votes = c.nodes[2].table.reads.vote_in_all(1)
    assert is_answered_without_asking(c, 2, votes)
    assert not is_answered_without_asking(c, 4, votes), "it is no member"
    assert not is_answered_without_asking(c, 0, votes), "it is a client"
    assert not is_answered_without_asking(c, 2, votes[4:])
    assert not is_answered_without_asking(c, 2, c.nodes[2].table.reads.vote_in_all(4))


def test_a_confirmation_of_another_ballot_does_not_count(c):
    before = c.nodes[2].table.reads.vote_in_all(c.leader(0))
    renew_ballot_of_home(c)
    c.wait(100)
    assert not is_answered_without_asking(c, 2, before)
    assert is_answered_without_asking(c, 2, c.nodes[2].table.reads.vote_in_all(c.leader(0)))


# -- keys with versions (R51) --------------------------------------------------------------------


def has_version(c, expect):
    """Return whether the primary of the key `B` confirms its version; None without an answer."""
    answer = c.run(request_for(1, Validation.of_checks({1: [Check(B, expect)]}))).answer
    return answer.is_unchanged if type(answer) is Validated else None


def test_r51_only_the_present_version_is_unchanged(c):
    assert has_version(c, ABSENT)
    old, new = [c.write(put(B, value)).answer.version for value in range(2)]
    assert [has_version(c, each) for each in (ABSENT, old, new)] == [False, False, True]


def test_r51_a_key_that_another_transaction_will_write_has_changed(c):
    version = c.write(put(B, 0)).answer.version
    c.unfinished(put(A, 1), put(B, 1))
    assert has_version(c, version) is False


def test_r51_an_expired_record_is_neither_present_nor_absent(c):
    version = c.write(put(B, 0, ttl_ms=1_000)).answer.version
    c.nodes[c.leader(1)].table.reads.ctx.unix_ms += 1_000
    validator = validation.Validator(c.nodes[c.leader(1)].table.reads.ctx)
    slot = c.nodes[c.leader(1)].table.slots[1]
    for expect in (version, ABSENT):
        condition = Validation.of_checks({1: [Check(B, expect)]})
        assert not validator.validate(condition, validation.Served([slot], {})).is_unchanged


def test_r51_a_primary_that_no_quorum_confirms_validates_no_version(c):
    """It may have been deposed, and its successor may have changed the key."""
    version = c.write(put(B, 0)).answer.version
    c.stop(Confirmed)
    assert has_version(c, version) is None


# -- commits with ranges -------------------------------------------------------------------------


def booking(c, *writes, slots=range(3), **fields):
    """Return the commit of a transaction that has just scanned the seats."""
    batch = Atomic([*writes], across_slots=len({slot_of(each.key, 3) for each in writes}) > 1)
    return with_ranges(batch, [Validation(positions(c, slots), prefix=b"seat:", **fields)])


def validate_requested(c):
    """Do the nodes' part of the requested validations; return a function that reports them."""
    results = []
    for node in c.nodes.values():
        while node.validations:
            id_, (condition,), _ = node.validations.pop()
            answers = [c.run(request_for(slot, condition)).answer for slot in condition.positions]
            is_unchanged = all(answer.is_unchanged for answer in answers)
            results.append((node, id_, None if is_unchanged else range_conflict(0)))

    def report():
        for node, id_, refusal in results:
            node.table.transactions.on_validated(id_, refusal)
            node.end_tick()
        c.settle()

    return report


@pytest.mark.parametrize("keys", [SEATS[:1], SEATS])
def test_a_commit_ignores_its_own_locks_and_only_participants_need_a_decision(c, keys):
    asked = c.run(booking(c, *[put(key, 1) for key in keys]))
    waiting = c.run(Get(SEATS[0]))
    assert (asked.answer, waiting.answer, c.records(1, 0)) == (None, None, {})
    validate_requested(c)()
    assert record_version(waiting.answer.record) == asked.answer.version
    assert len(c.records(1, 0)) == (len(keys) > 1)
    assert c.retry(1, asked).answer == asked.answers[0]
    c.assert_clean()


def test_of_two_inserts_into_each_others_range_at_most_one_commits(c):
    asked = [c.run(booking(c, put(key, 1))) for key in SEATS[:2]]
    validate_requested(c)()
    assert range_conflict(0) in [each.answer for each in asked]
    c.assert_clean()


def test_the_validation_begins_when_the_participants_have_locked(c):
    c.stop(Lock)
    asked = [c.run(booking(c, put(A, 1), put(SEATS[1], 1)))]
    early = validate_requested(c)
    asked.append(c.run(booking(c, put(SEATS[2], 1))))
    validate_requested(c)()
    c.stop()
    early()
    validate_requested(c)()
    assert [type(each.answer) for each in asked] == [Conflict, Done]


@pytest.mark.parametrize(("owners", "slots"), [(ONE_PRIMARY, [0]), ([(1,)] * 4, range(3))])
def test_one_tag_or_one_node_validates_in_the_deciding_step(owners, slots):
    c = Slots(owners)
    first, second = (booking(c, put(SEATS[0], n), slots=slots) for n in range(2))
    assert type(c.run(first).answer) is Done
    assert c.run(second).answer == range_conflict(0)


def test_other_slots_of_the_same_primary_need_a_confirmation():
    c = Slots(ONE_PRIMARY)
    assert c.run(booking(c, put(A, 1))).answer is None


def test_a_long_log_of_the_home_is_validated_under_locks(c, monkeypatch):
    batch = booking(c, put(A, 1), slots=[0])
    for value in range(10):
        c.write(put(A, value))
    with monkeypatch.context() as patch:
        patch.setattr(validation, "STEP_BYTES", 50)
        asked = c.write(batch)
    assert asked.answer is None
    validate_requested(c)()
    assert type(asked.answer) is Done


def test_locked_keys_count_towards_the_work_of_a_step(monkeypatch):
    monkeypatch.setattr(validation, "STEP_BYTES", 100)
    c = Slots(ONE_PRIMARY)
    c.run(booking(c, *[put(key_in(0, b"other%d:" % n), 1) for n in range(20)]))
    answer = validate(c, 0, positions(c), prefix=b"seat:")
    assert (answer.is_unchanged, answer.unfinished) == (True, [1, 2])


def test_a_scanned_key_that_has_expired_is_a_change_before_its_delete(c):
    batch = booking(c, put(A, 1), slots=[0], expiries={0: 1})
    assert c.run(batch).answer == range_conflict(0)


def test_a_late_validation_ends_as_unavailable_and_releases_the_locks(c):
    asked = c.run(booking(c, put(A, 1), put(B, 1)))
    report = validate_requested(c)
    c.wait(300)
    report()
    assert (asked.answer.code, c.read(A), c.read(B)) == (Code.UNAVAILABLE, None, None)
    c.assert_clean()


def test_a_validation_of_an_earlier_ballot_decides_nothing(c):
    c.run(booking(c, put(A, 1), put(B, 1)))
    report = validate_requested(c)
    renew_ballot_of_home(c)
    report()
    c.assert_clean()
    assert (c.read(A), c.read(B)) == (None, None)


def test_no_key_is_locked_while_a_slot_of_the_range_has_no_primary(c):
    batch = booking(c, put(A, 1), put(B, 1))
    c.isolate(3)
    assert "slot 2 of the scanned range 'seat:'" in c.send(batch).answer.detail
    assert not c.steps(Lock)


def test_the_locks_stay_while_a_drain_postpones_the_decision(c):
    asked = c.run(booking(c, put(A, 1)))
    c.transactions(1).is_draining = True
    validate_requested(c)()
    assert (asked.answer, c.run(Get(A)).answer) == (None, None)
    c.transactions(1).is_draining = False
    c.wait(50)
    assert c.read(A) == 1


def test_the_homes_locks_overtake_no_waiting_call(c):
    c.run(booking(c, Check(A, ABSENT), put(B, 1)))
    writer = c.run(put(A, 1))
    later = c.run(booking(c, Check(A, ABSENT), put(SEATS[0], 1)))
    validate_requested(c)()
    assert (type(writer.answer), later.answer.key) == (Done, A)


def test_commits_that_wait_for_one_key_proceed_in_order_without_a_timer(c):
    asked = [c.run(booking(c, put(A, n))) for n in range(4)]
    for each in asked:
        assert each.answer is None
        validate_requested(c)()
        assert type(each.answer) is Done
