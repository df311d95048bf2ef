"""Rule 36: a batch whose parts cannot fail independently commits in one step."""

import pytest

from kvstore.cluster.old_forms import range_conflict
from kvstore.cluster.operations import ABSENT, PRESENT, Atomic, Check, Conflict, Delete, Done
from kvstore.cluster.transactions import one_step
from kvstore.cluster.transactions.coordinator import Coordinator
from tests.cluster.test_rules_transactions import A, B, C, Slots, key_in, put
from tests.cluster.test_rules_validation import booking, validate_requested

ALONE = [(1,)] * 4
SEAT = key_in(0, b"seat:a")
OTHER_SEAT = key_in(0, b"seat:b")


def sequences(c):
    return [slot.sequence for slot in c.nodes[1].table.slots[:3]]


def test_r36_each_slot_gets_one_operation_also_after_a_retry():
    c = Slots(ALONE)
    asked = c.transact(put(A, 1), put(B, 2), put(C, 3))
    assert type(asked.answer) is Done
    c.retry(1, asked)
    c.wait(1_000)
    assert sequences(c) == [1, 1, 1]
    assert [c.read(A), c.read(B), c.read(C)] == [1, 2, 3]


def test_r36_the_keys_of_all_participants_are_reported_so_that_their_update_turns_end():
    c = Slots(ALONE)
    c.submit(1, c.new(Atomic([put(A, 1), put(B, 2), put(C, 3)], across_slots=True)))
    assert c.nodes[1].table.take_outputs().finished_keys == [B, C]


def test_r36_a_conflict_writes_nothing():
    c = Slots(ALONE)
    assert c.transact(put(A, 1), put(B, 2), put(C, 3, expect=PRESENT)).answer == Conflict(b"", C)
    assert sequences(c) == [0, 0, 0]


def test_r36_a_conflict_with_a_write_in_flight_waits_for_its_commit():
    c = Slots(ALONE)
    c.send(put(B, 1))
    asked = c.send(Atomic([put(A, 2), put(B, 2, expect=ABSENT)], across_slots=True))
    assert asked.answer is None
    c.settle()
    assert type(asked.answer) is Conflict


@pytest.mark.parametrize("copied", [0, 1])
def test_r36_a_slot_with_another_copy_needs_an_intent(copied):
    c = Slots([(1, 2) if number == copied else (1,) for number in range(4)])
    c.transact(put(A, 1), put(B, 2))
    assert c.read(B) == 2
    assert sequences(c)[1] == 2


def test_r36_a_locked_key_is_not_overwritten():
    c = Slots([(1,), (1,), (2,), (1,)])
    c.undecided(put(A, 1), put(B, 1), put(C, 1))
    assert c.transact(put(A, 2), put(B, 2)).answer is None
    c.stop()
    assert [c.read(A), c.read(B)] == [2, 2]


def test_r36_a_flush_between_the_parts_fails_an_assertion(monkeypatch):
    def propose_and_flush(*arguments, **named):
        propose(*arguments, **named)
        c.nodes[1].table._ctx.store.flush()

    c, propose = Slots(ALONE), one_step.propose
    monkeypatch.setattr(one_step, "propose", propose_and_flush)
    with pytest.raises(AssertionError, match="R36"):
        c.transact(put(A, 1), put(B, 2))


# -- keys and ranges in one replicated slot ------------------------------------------------------


@pytest.fixture
def replicated(monkeypatch):
    """Three nodes, on which a batch fails the test unless it completes in one step."""
    monkeypatch.setattr(Coordinator, "_coordinate", lambda *_: pytest.fail("a coordination began"))
    return Slots()


def test_r36_an_unchanged_range_commits_once_and_only_with_a_quorum(replicated):
    c = replicated
    batch = booking(c, put(SEAT, 1), slots=[0])
    c.run(put(A, 1))
    c.stop(object)
    asked = c.run(batch)
    assert asked.answer is None
    c.stop()
    assert type(asked.answer) is Done
    c.retry(1, asked)  # its own insert has changed the range by now
    c.settle()
    first, second = asked.answers
    assert first == second
    assert sequences(c)[0] == 2
    assert c.transactions(1).counts().committed_total == 0, "it counts commits across slots"


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([], [put(SEAT, 1)]),
        ([put(SEAT, 1)], [put(SEAT, 2)]),
        ([put(SEAT, 1)], [Delete(SEAT)]),
        ([], [put(SEAT, 1), Delete(SEAT)]),
        ([put(SEAT, 1), Delete(SEAT)], [put(SEAT, 1)]),
    ],
    ids=["insert", "update", "delete", "came and went", "came back"],
)
def test_r36_a_write_after_the_scan_is_a_conflict(replicated, before, after):
    c = replicated
    for write in before:
        c.run(write)
    batch = booking(c, put(A, 1), slots=[0])
    for write in after:
        c.run(write)
    assert c.run(batch).answer == range_conflict(0)
    assert c.read(A) is None


def test_r36_of_two_concurrent_inserts_into_an_empty_range_one_commits():
    c = Slots()
    batches = [booking(c, put(key, 1), slots=[0]) for key in (SEAT, OTHER_SEAT)]
    first, second = map(c.send, batches)
    assert second.answer is None, "the conflict depends on a write in flight"
    c.settle()
    assert type(first.answer) is Done
    assert second.answer == range_conflict(0)


def test_r36_an_insert_that_is_still_an_intent_is_a_conflict():
    c = Slots()
    batch = booking(c, put(B, 1), slots=[1])
    c.unfinished(put(A, 1), put(key_in(1, b"seat:"), 1))
    assert c.run(batch).answer == range_conflict(0)


def test_r36_a_range_in_another_replicated_slot_is_validated_there():
    c = Slots()
    batch = booking(c, put(A, 1), slots=[1])
    c.run(put(key_in(1, b"seat:"), 1))
    asked = c.run(batch)
    validate_requested(c)()
    assert asked.answer == range_conflict(0)


def test_r36_a_batch_with_a_range_overtakes_no_waiting_call():
    c = Slots()
    c.run(booking(c, Check(A, ABSENT), put(B, 1)))
    writer = c.run(put(A, 1))
    later = c.run(booking(c, Check(A, ABSENT), put(SEAT, 1), slots=[0]))
    validate_requested(c)()
    assert later.answer == Conflict(writer.answer.version, A)
