"""Rule 36: a batch whose slots have no other copy commits in one step."""

import pytest

from kvstore.cluster.operations import ABSENT, PRESENT, Atomic, Conflict, Done
from kvstore.cluster.transactions import one_step
from tests.cluster.test_rules_transactions import A, B, C, Slots, put

ALONE = [(1,)] * 4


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
