"""Rules 22 to 32 of the protocol: each test fails if its rule is removed.

There are three slots for keys, and node ``n + 1`` leads slot ``n``. A key begins with the letter of
its slot: ``a`` is in slot 0, ``b`` in slot 1, ``c`` in slot 2. Rule 31 belongs to the node.
"""

from array import array
from itertools import count
from random import Random

import msgpack
import msgspec
import pytest

from kvstore.cluster.ballot import Ballot
from kvstore.cluster.operations import (
    ABSENT,
    LOCKED,
    PARTICIPANT,
    PRESENT,
    Absent,
    Atomic,
    Check,
    Code,
    Conflict,
    Delete,
    Done,
    Failed,
    Found,
    Get,
    Incr,
    Put,
    Scan,
    Stale,
    first_key,
)
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.records import decode_record, pack_version, record_version
from kvstore.cluster.replication.messages import Compare, Malformed, Step
from kvstore.cluster.replication.slot import Primary
from kvstore.cluster.replication.speeds import SpeedReport
from kvstore.cluster.replication.steps import (
    CoordinationId,
    Finish,
    Finished,
    Inquire,
    Lock,
    Pause,
    Vote,
)
from kvstore.cluster.replication.transaction_records import TRANSACTION_RECORDS
from kvstore.cluster.transactions import coordinator, deadlocks
from kvstore.storage.engine import Table
from tests.support.core_harness import Cluster

OWNERS = [(1, 2, 3), (2, 3, 1), (3, 1, 2), (1, 2, 3)]


def key_in(slot, name):
    return next(key for n in count() if slot_of(key := b"%s%d" % (name, n), 3) == slot)


A, B, C = key_in(0, b"a"), key_in(1, b"b"), key_in(2, b"c")
B2 = key_in(1, b"b-other")


def put(key, value, *, expect=None, ttl_ms=0):
    return Put(key, msgspec.Raw(msgpack.packb(value)), "", ttl_ms, expect)


class Slots(Cluster):
    """A cluster in which a test can keep some kinds of steps back."""

    def __init__(self, owners=OWNERS):
        self.stopped = ()
        self.kept = []
        super().__init__(owners=owners, ids=tuple(sorted({n for each in owners for n in each})))

    def inject(self, sender, to, message):
        if isinstance(message.body if type(message) is Step else message, self.stopped):
            self.kept.append((sender, to, message))
        else:
            super().inject(sender, to, message)

    def stop(self, *kinds):
        """Keep these steps back from now on, and deliver those that were kept before."""
        self.stopped = kinds
        kept, self.kept = self.kept, []
        for each in kept:
            self.inject(*each)
        self.settle()

    def steps(self, kind):
        """The steps of a kind that are in flight or kept back."""
        messages = [m for wire in self.wires.values() for m in wire] + [m for *_, m in self.kept]
        return [m.body for m in messages if type(m) is Step and type(m.body) is kind]

    def leader(self, number):
        slots = {me: node.table.slots[number] for me, node in self.nodes.items()}
        roles = {me: slot.role for me, slot in slots.items() if slot is not None}
        return max((role.ballot, me) for me, role in roles.items() if type(role) is Primary)[1]

    def send(self, op):
        number = op.slot if type(op) is Scan else slot_of(first_key(op), 3)
        return self.first(self.leader(number), self.new(op, slot=number))

    def run(self, op):
        asked = self.send(op)
        self.settle()
        return asked

    def write(self, op):
        """Like `run`, but from a client that knows the position of the slot."""
        number = slot_of(first_key(op), 3)
        at = self.leader(number)
        asked = self.first(at, self.new(op, slot=number, seen=self.version(at, number)))
        self.settle()
        return asked

    def transact(self, *writes):
        return self.run(Atomic(list(writes), across_slots=True))

    def undecided(self, *writes):
        """Run a batch until its intents are committed; the votes are kept back."""
        self.stop(Vote)
        return self.transact(*writes)

    def unfinished(self, *writes):
        """Run a batch until its decision is committed; each `Finish` is kept back."""
        self.stop(Finish)
        asked = self.transact(*writes)
        assert type(asked.answer) is Done
        return asked

    def read(self, key):
        answer = self.run(Get(key)).answer
        assert answer is not None, f"the get of {key!r} waits"
        return None if answer == Absent() else msgpack.unpackb(decode_record(answer.record).value)

    def wait(self, ms):
        for _ in range(ms // 50):
            self.pass_time(50)
            self.settle()

    def transactions(self, at):
        return self.nodes[at].table.transactions

    def records(self, at, number):
        """The intents and decisions in a node's copy of a slot."""
        node, within = self.nodes[at], TRANSACTION_RECORDS
        prefix = node.table.slots[number].prefix
        return dict(node.store.scan(prefix, within, 1_000, None, within, hidden=True))

    def assert_clean(self):
        self.stop()
        self.wait(700)
        for me in self.ids:
            assert self.transactions(me).counts()[:4] == (0, 0, 0, 0)
            assert not any(self.records(me, number) for number in range(3))


@pytest.fixture
def c():
    return Slots()


def reason(asked):
    assert type(asked.answer) is Failed
    return asked.answer.reason


# -- R22 ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("owners", [OWNERS, [(1, 2, 3)] * 4, [(1,)] * 4])
def test_r22_a_batch_writes_all_of_its_slots_and_leaves_nothing_behind(owners):
    c = Slots(owners)
    c.run(put(C, 0))
    assert type(c.transact(put(A, 1), put(B, 2, expect=ABSENT), Delete(C)).answer) is Done
    assert [c.read(A), c.read(B), c.read(C)] == [1, 2, None]
    c.assert_clean()
    assert c.transactions(1).counts().committed_total == 1
    assert c.transactions(1).counts().aborted_total == 0
    assert not any(node.table.is_busy for node in c.nodes.values())


@pytest.mark.parametrize("keys", [(B, A), (B, B2)])
def test_r22_a_batch_has_two_slots_and_its_first_key_in_the_lowest(c, keys):
    assert c.transact(*(put(key, 1) for key in keys)).answer.code is Code.BAD_REQUEST


@pytest.mark.parametrize("expect", [ABSENT, PRESENT])
def test_r22_a_vote_leaves_only_when_its_operation_is_committed(c, expect):
    c.stop(Vote)
    c.send(Atomic([put(A, 1), put(B, 1, expect=expect)], across_slots=True))
    (lock,) = c.steps(Lock)
    c.deliver_all()
    c.inject(1, 2, Step(1, lock))
    c.sync(2)
    assert not c.steps(Vote)
    c.settle()
    assert c.steps(Vote)


def test_r22_a_repeated_lock_gets_the_same_vote(c):
    c.undecided(put(A, 1), put(B, 1))
    c.wait(50)
    first, second = c.steps(Vote)
    assert first == second
    assert len(c.records(2, 1)) == 1


def sending_times_ms(c, kind, duration_ms):
    """Let time pass, and return when steps of a kind were sent. They must be kept back."""
    times_ms = []
    for elapsed_ms in range(50, duration_ms + 1, 50):
        c.kept.clear()
        c.wait(50)
        times_ms += [elapsed_ms for _ in c.steps(kind)]
    return times_ms


def test_r22_a_lost_lock_is_sent_again_at_growing_intervals(c):
    c.stop(Lock)
    c.transact(put(A, 1), put(B, 1))
    assert sending_times_ms(c, Lock, 1_200) == [50, 150, 350, 750, 1_150]


def test_r22_a_conflict_in_a_participant_writes_nothing(c):
    version = c.run(put(C, 0)).answer.version
    assert c.transact(put(A, 1), put(B, 1), Check(C, ABSENT)).answer == Conflict(version, C)
    assert [c.read(A), c.read(B)] == [None, None]


def test_r22_a_conflict_in_the_home_locks_nothing(c):
    c.stop(Lock)
    assert c.transact(Check(A, PRESENT), put(B, 1)).answer == Conflict(b"", A)
    assert not c.steps(Lock)


def test_r22_a_retry_waits_for_the_open_coordination_and_gets_its_answer(c):
    asked = c.undecided(put(A, 1), put(B, 1, expect=ABSENT))
    c.retry(1, asked)
    assert c.transactions(1).counts().open == 1
    c.stop()
    first, second = asked.answers
    assert type(first) is Done
    assert first == second


@pytest.mark.parametrize("votes_max", [1, 128], ids=["in the backlog", "open"])
def test_r5_more_retried_batches_than_the_limit_of_ids_commit(c, monkeypatch, votes_max):
    monkeypatch.setattr("kvstore.cluster.replication.writes.RETRIED_OPERATIONS_MAX", 2)
    monkeypatch.setattr("kvstore.cluster.transactions.backlog.VOTES_MAX", votes_max)
    ballot = c.primary(1).ballot
    batches = [
        Atomic([put(key_in(slot, name), 1) for slot in (0, 1)], across_slots=True)
        for name in (b"w", b"x", b"y", b"z")
    ]
    asked = [c.new(batch) for batch in batches]
    for _ in range(3):  # as the router does after each new ballot
        for each in asked:
            if each.answer is None:
                c.retry(1, each)
        c.wait(200)
    assert [type(each.answer) for each in asked] == [Done] * 4

    c.retry(1, asked[0])
    c.settle()
    assert c.primary(1).ballot > ballot, "the answered retries count"


@pytest.mark.parametrize(("in_flight", "kind"), [(2, Stale), (3, Stale), (4, Done)])
def test_r5_with_slow_disks_a_batch_gets_a_newer_position_if_the_log_reaches_back_to_it(
    c, monkeypatch, in_flight, kind
):
    monkeypatch.setattr("kvstore.cluster.replication.key_log.KEY_LOG_ENTRIES_MAX", 1)
    monkeypatch.setattr("kvstore.cluster.replication.key_log.KEY_LOG_EVICTION_STEP", 1)
    for node in c.ids:
        c.nodes[1].table.speeds.learn(node, SpeedReport(sync_ms=512))
    seen = c.version(1)
    for number in range(5):
        c.put(1, A, number)
        c.settle()
    for number in range(in_flight - 1):
        c.put(1, A, number)
    c.trim_log(1)
    assert len(c.log(1)) == 3
    asked = c.ask(1, Atomic([put(A, 1), put(B, 1)], across_slots=True), seen=seen)
    c.settle()
    assert type(asked.answer) is kind


def test_r5_with_slow_disks_an_old_position_suffices_while_the_long_log_reaches_back_to_it(c):
    for node in c.ids:
        c.nodes[1].table.speeds.learn(node, SpeedReport(sync_ms=512))
    seen = c.version(1)
    for number in range(10):
        c.put(1, A, number)
    c.settle()
    asked = c.ask(1, Atomic([put(A, 1), put(B, 1)], across_slots=True), seen=seen)
    c.settle()
    assert type(asked.answer) is Done


def test_r22_no_key_is_locked_for_a_participant_without_a_primary(c):
    c.nodes[1].table.peer_down(3)
    c.stop(Lock)
    asked = c.transact(put(A, 1), put(B, 1), put(C, 1))
    assert reason(asked) == PARTICIPANT
    assert f"slot 2 of key {C.decode()!r}" in asked.answer.detail
    assert not c.steps(Lock)


def test_r22_an_aborted_coordination_never_gets_a_decision(c):
    asked = c.undecided(put(A, 1), put(B, 1))
    assert c.transactions(1).why_waiting(0, asked).reason == PARTICIPANT
    assert c.nodes[1].table.withdraw([0], lambda ticket: ticket is asked) == [asked]
    c.stop()
    assert [c.read(A), c.read(B), asked.answer] == [None, None, None]


def test_r22_a_coordination_without_a_vote_ends_after_two_seconds(c):
    asked = c.undecided(put(A, 1), put(B, 1))
    c.wait(1_950)
    assert asked.answer is None
    c.wait(50)
    assert reason(asked) == PARTICIPANT
    assert "did not lock the key in time. The transaction has keys in 2" in asked.answer.detail
    assert c.transactions(1).counts().aborted_total == 1
    assert c.read(B) is None


# -- R23 ---------------------------------------------------------------------------------------


def test_r23_reads_and_writes_wait_for_an_exclusive_lock_and_resume_in_order(c):
    c.unfinished(put(A, 1), put(B, 1))
    get, incr, scan = c.run(Get(B)), c.run(Incr(B, 1)), c.run(Scan(1, b"b", b"", 9, False))
    assert [get.answer, incr.answer, scan.answer] == [None] * 3
    assert c.transactions(2).why_waiting(1, get).reason == LOCKED
    assert c.run(Get(B, eventual=True)).answer == Absent()
    assert c.run(Scan(1, b"x", b"", 9, False)).answer.keys == []
    assert c.read(B2) is None
    c.stop()
    assert decode_record(get.answer.record).value == b"\x01"
    assert (incr.answer.value, scan.answer.keys) == (2, [B])


def test_r23_only_writes_wait_for_a_shared_lock(c):
    c.undecided(put(A, 1), Check(B, ABSENT))
    write = c.run(put(B, 5))
    assert write.answer is None
    assert c.read(B) is None
    assert type(c.run(Atomic([put(B2, 1), Check(B, ABSENT)])).answer) is Done
    c.stop()
    assert type(write.answer) is Done


def test_r23_the_fast_paths_of_reads_see_locks():
    c = Slots([(1,)] * 4)
    lock = Lock(CoordinationId(0, Ballot(1, 1), 1), [put(B, 1)], may_wait=True)
    c.inject(1, 1, Step(1, lock))
    c.settle()
    reads = c.nodes[1].table.reads
    assert not reads.join_gets([B2, B], object(), lambda: c.unix_ms)
    assert reads.read_alone([B2, B], lambda: c.unix_ms) is None
    assert reads.read_alone([B2], lambda: c.unix_ms) == [None]
    search = Scan(0, b"b", b"", 9, False, slots=array("H", [0, 1, 2]).tobytes())
    assert array("H", c.run(search).answer.empty).tolist() == [0, 2]


def test_r23_a_locked_key_does_not_expire(c):
    c.run(put(B, 1, ttl_ms=100))
    asked = c.undecided(put(A, 1), Check(B, PRESENT))
    c.wait(300)
    waiting = [c.run(Get(B)), c.run(Scan(1, b"", b"", 9, False)), c.run(Atomic([Check(B, ABSENT)]))]
    assert [each.answer for each in waiting] == [None] * 3
    c.stop()
    assert type(asked.answer) is Done
    assert waiting[0].answer == Absent()


def test_r23_a_write_in_the_key_log_does_not_wait(c):
    earlier = c.run(put(B, 0))
    c.undecided(put(A, 1), put(B, 1))
    c.retry(2, earlier)
    assert earlier.answers[1] == earlier.answers[0]


def test_r23_a_lock_does_not_overtake_a_waiting_write(c):
    c.undecided(put(A, 1), Check(B, ABSENT))
    c.run(put(B, 5))
    later = c.transact(put(A, 2), Check(B, ABSENT))
    c.stop()
    assert type(later.answer) is Conflict


def test_r23_no_call_waits_for_more_than_a_second(c):
    c.unfinished(put(A, 1), put(B, 1))
    get = c.run(Get(B))
    c.wait(950)
    assert get.answer is None
    c.wait(50)
    assert reason(get) == reason(c.run(put(B, 2))) == LOCKED
    assert f"key {B.decode()!r} is locked by a transaction that slot 0 has" in get.answer.detail
    assert c.transactions(2).blocked() == [(1, 0, 1, 1_000)]


# -- R24 ---------------------------------------------------------------------------------------


def test_r24_batches_that_lock_each_others_keys_both_commit_without_a_timer(c):
    c.stop(Lock)
    batches = [c.transact(put(A, n), put(B, n), put(C, n)) for n in (1, 2)]
    first_b, first_c, second_b, second_c = c.kept
    assert [each[2].body.may_wait for each in (first_b, first_c)] == [True, False]
    c.kept = [first_b, second_c, second_b, first_c]
    c.stop()
    assert [type(each.answer) for each in batches] == [Done, Done]
    assert c.read(A) == c.read(B) == c.read(C)


@pytest.mark.long
@pytest.mark.parametrize("in_order_max", [0, 2, 3])
def test_r24_batches_need_no_timer_in_any_order_of_steps(in_order_max, monkeypatch):
    monkeypatch.setattr(coordinator, "IN_ORDER_SLOTS_MAX", in_order_max)
    # The clients know no position, so their first attempts must be within a short log (R5).
    monkeypatch.setattr("kvstore.cluster.replication.key_log.KEY_LOG_ENTRIES_MAX", 256)
    for seed in range(15):
        c, rng = Slots(), Random(seed)
        c.stop(Lock, Vote, Finish)
        shapes = rng.choices([(A, B, C), (A, B2, C), (A, B), (B, C), (B2, C)], k=8)
        batches = [c.transact(*(put(key, 1) for key in keys)) for keys in shapes]
        while c.kept:  # each link keeps its order, or a late `Lock` would need an inquiry
            link = rng.choice(c.kept)[:2]
            first = [each[:2] for each in c.kept].index(link)
            Cluster.inject(c, *c.kept.pop(first))
            c.settle()
        assert {type(each.answer) for each in batches} == {Done}, seed


def request_a_locked_key(c, *, may_wait):
    c.undecided(put(A, 1), put(B, 1))
    c.kept.clear()
    lock = Lock(CoordinationId(0, Ballot(1, 1), 99), [put(B, 2)], may_wait=may_wait)
    c.inject(1, 2, Step(1, lock))


def test_r24_a_lock_that_may_not_wait_gets_a_vote_without_a_result(c):
    request_a_locked_key(c, may_wait=False)
    assert [vote.result for vote in c.steps(Vote)] == [None]


def test_r24_a_wait_that_could_deadlock_fails_an_assertion(c, monkeypatch):
    request_a_locked_key(c, may_wait=True)
    monkeypatch.setattr(deadlocks, "may_wait", lambda *_: False)
    with pytest.raises(AssertionError, match="R24"):
        c.transactions(2).check()


def test_r24_a_decision_gives_way_to_a_batch_with_a_priority(c):
    c.undecided(put(B, 1), put(C, 1))
    older = CoordinationId(0, Ballot(1, 1), 1)
    for slot, key in ((1, B), (2, C)):
        lock = Lock(older, [put(key, 2)], may_wait=False, priority_ms=1)
        c.inject(1, slot + 1, Step(slot, lock))
    c.settle()
    Cluster.inject(c, *c.kept.pop(0))  # the vote of the first batch
    c.settle()
    assert [type(vote.result) for vote in c.steps(Vote) if vote.id == older] == [Done, Done]


# -- R25 ---------------------------------------------------------------------------------------


def test_r25_the_home_checks_its_conditions_again(c):
    asked = c.undecided(Check(A, ABSENT), put(B, 1))
    version = c.run(put(A, 5)).answer.version
    c.stop()
    assert asked.answer == Conflict(version, A)
    assert c.read(B) is None


def test_r25_the_decision_waits_for_a_lock_in_the_home(c):
    c.stop(Lock)
    later = c.transact(put(B, 2), put(C, 2))
    (lock,), c.kept = c.kept, []
    c.unfinished(put(A, 1), put(B, 1))
    c.inject(*lock)
    c.settle()
    assert later.answer is None
    c.stop()
    assert type(later.answer) is Done
    assert c.read(B) == 2


def test_r25_the_conflict_of_a_retry_is_logged(c):
    asked = c.new(Atomic([put(A, 1), Check(B, PRESENT)], across_slots=True))
    c.retry(1, asked)
    c.settle()
    c.run(put(B, 1))
    c.first(1, asked)
    c.settle()
    assert asked.answers == [Conflict(b"", B)] * 2


# -- R26, R27 ----------------------------------------------------------------------------------


def test_r26_finish_leaves_only_when_the_decision_is_committed(c):
    asked = c.undecided(put(A, 1), put(B, 1))
    c.stopped = (Finish,)
    c.inject(*c.kept.pop())
    c.pass_time(100)
    c.deliver_all()
    assert (asked.answer, c.steps(Finish)) == (None, [])
    assert c.transactions(1).unfinished() == {1}


def test_r26_records_get_the_version_of_the_finish(c):
    c.unfinished(put(A, 1), put(B, 1))
    meanwhile = c.run(put(B2, 1)).answer.version
    c.stop()
    assert record_version(c.run(Get(B)).answer.record) > meanwhile


def test_r26_finished_leaves_only_when_the_removal_is_committed(c):
    c.unfinished(put(A, 1), put(B, 1))
    c.stopped, finish = (Finished,), c.kept.pop()
    c.inject(*finish)
    c.inject(*finish)
    assert not c.steps(Finished)
    c.settle()
    assert c.steps(Finished)


def test_r26_a_primary_below_the_ballot_of_the_intent_steps_down(c):
    finish = Finish(CoordinationId(0, Ballot(1, 1), 1), pack_version(Ballot(9, 3), 1))
    c.inject(1, 2, Step(1, finish))
    assert not c.steps(Finished)
    assert type(c.nodes[2].table.slots[1].role) is not Primary


def test_r27_a_decision_stays_until_every_participant_has_answered(c):
    c.stop(Finished)
    c.transact(put(A, 1), put(B, 1))
    c.transact(put(A, 2), put(B, 2))
    c.wait(1_000)
    assert len(c.records(1, 0)) == 2
    c.kept.clear()
    c.assert_clean()


def test_r27_the_intent_of_a_late_lock_is_discarded(c):
    c.stop(Lock)
    c.transact(put(A, 1), put(B, 1))
    (late,) = c.kept
    c.stop(Finished)
    c.run(put(B, 2))
    c.inject(*late)
    c.wait(100)
    assert c.read(B) == 2


# -- R28 ---------------------------------------------------------------------------------------


def test_r28_a_home_below_the_ballot_of_the_coordination_steps_down(c):
    c.inject(2, 1, Step(0, Inquire(CoordinationId(0, Ballot(9, 3), 1), 1)))
    assert not c.steps(Finish)
    assert not c.serves(1)


def test_r28_an_open_coordination_has_no_answer(c):
    asked = c.undecided(put(A, 1), put(B, 1))
    c.wait(300)
    c.stop()
    assert type(asked.answer) is Done
    assert c.read(B) == 1


def test_r28_an_unanswered_inquiry_is_repeated_at_a_fixed_interval(c):
    c.stop(Vote, Inquire)
    c.transact(put(A, 1), put(B, 1))
    assert sending_times_ms(c, Inquire, 300) == [50, 150, 250]


def test_r28_a_committed_decision_is_answered_with_its_version(c):
    c.unfinished(put(A, 1), put(B, 1))
    c.kept.clear()
    c.stop()
    c.wait(50)
    assert c.read(B) == 1


def test_r28_the_next_primary_of_the_home_releases_the_locks(c):
    c.undecided(put(A, 1), put(B, 1))
    c.depose(1)
    c.wait(50)
    assert c.read(B) is None


def test_r28_steps_go_around_a_broken_link(c):
    c.unfinished(put(A, 1), put(B, 1))
    c.kept.clear()
    c.hold(1, 2)
    c.nodes[1].table.peer_down(2)
    c.nodes[2].table.peer_down(1)
    c.stop()
    c.wait(100)
    assert c.read(B) == 1
    assert not c.transactions(1).unfinished()


@pytest.mark.parametrize("lost_slot", [0, 1], ids=["home", "participant"])
def test_r28_steps_leave_a_node_that_was_deposed_without_knowing(lost_slot):
    c = Slots([(1, 4, 5) if number == lost_slot else (1, 2, 3) for number in range(4)])
    c.send(Atomic([put(A, 1), put(B, 1)], across_slots=True))
    for peer in (4, 5):
        c.deliver(1, peer)
        c.hold(1, peer)
    c.settle()
    assert c.records(1, 1), "the intent"
    for peer in (4, 5):
        c.nodes[1].table.peer_down(peer)
        c.nodes[peer].table.peer_down(1)
    c.calm_down()
    assert c.serves(1, lost_slot)
    assert c.leader(lost_slot) == 4
    assert not c.records(c.leader(1), 1)
    assert (c.read(A), c.read(B)) == (None, None)


def test_r27_the_successor_of_a_cut_off_home_can_delete_its_decision():
    c = Slots([(1, 4, 5), *[(1, 2, 3)] * 3])
    assert type(c.transact(put(A, 1), put(B, 1)).answer) is Done
    assert c.records(4, 0), "the decision"
    for peer in (4, 5):
        c.hold(1, peer)
        c.nodes[1].table.peer_down(peer)
        c.nodes[peer].table.peer_down(1)
    c.calm_down()
    assert not c.records(4, 0)
    assert (c.read(A), c.read(B)) == (1, 1)


@pytest.mark.parametrize("slot", [0, 4])
def test_a_step_for_an_impossible_slot_is_malformed(c, slot):
    with pytest.raises(Malformed):
        c.inject(1, 2, Step(slot, Finish(CoordinationId(0, Ballot(1, 1), 1), b"")))


# -- R29 ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("end", ["resume", "time", "lost reader"])
def test_r29_a_write_waits_until_the_pause_ends(c, end):
    number = c.transactions(3).pause([A, B, C])
    c.nodes[3].end_tick()
    assert len(c.steps(Pause)) == 2
    c.settle()
    write = c.run(put(B, 1))
    assert (write.answer, c.read(B)) == (None, None)
    if end == "resume":
        c.transactions(3).resume(number)
    elif end == "lost reader":
        c.nodes[2].table.peer_down(3)
    c.wait(1_000 if end == "time" else 50)
    assert type(write.answer) is Done


@pytest.mark.parametrize("key", [A, B])
def test_r29_a_coordination_is_refused_instead_of_waiting_for_a_pause(c, key):
    c.stop(Lock)
    asked = c.transact(put(A, 1), put(B, 1))
    c.transactions(3).pause([key])
    c.nodes[3].end_tick()
    c.settle()
    c.stop()
    assert reason(asked) == LOCKED
    assert type(c.transact(Check(A, ABSENT), Check(B, ABSENT)).answer) is Done


# -- R30 ---------------------------------------------------------------------------------------


def test_r30_a_node_that_holds_writes_proposes_no_finish(c):
    c.unfinished(put(A, 1), put(B, 1))
    c.nodes[2].table.holds_writes = True
    c.stop()
    assert (len(c.records(2, 1)), c.transactions(1).unfinished()) == (1, {1})
    c.nodes[2].table.holds_writes = False
    c.wait(100)
    assert not c.transactions(1).unfinished()


def test_r30_a_drain_opens_and_decides_nothing(c):
    opened = c.undecided(put(A, 1), put(B, 1))
    c.transactions(1).is_draining = True
    queued = c.transact(put(A, 2), put(C, 2))
    c.stop()
    assert [opened.answer, queued.answer, c.records(1, 0), c.records(3, 2)] == [None, None, {}, {}]
    c.transactions(1).is_draining = False
    c.nodes[1].end_tick()
    c.settle()
    assert type(opened.answer) is type(queued.answer) is Done


# -- R32 ---------------------------------------------------------------------------------------


def test_r32_a_new_primary_has_the_locks_before_it_serves(c):
    c.unfinished(put(A, 1), put(B, 1))
    c.depose(2)
    get = c.run(Get(B))
    assert get.answer is None
    c.stop()
    c.wait(100)
    assert type(get.answer) is Found


def test_r32_a_new_primary_repeats_finish(c):
    c.unfinished(put(A, 1), put(C, 1))
    c.kept.clear()
    c.stop(Inquire)
    c.depose(1)
    assert c.read(C) == 1


def test_r32_a_primary_that_steps_down_returns_each_call_once(c):
    c.unfinished(put(A, 1), put(B, 1))
    c.stop(Finish, Vote)
    calls = [c.run(Get(B)), c.transact(put(B2, 1), put(C, 1))]
    c.nodes[2].table.takeovers.renew_ballot(c.nodes[2].table.slots[1])
    c.nodes[2].end_tick()
    assert [call.moved for call in calls] == [[False], [False]]


def test_r32_an_unreadable_intent_is_not_absent(c):
    c.unfinished(put(A, 1), put(B, 1))
    ((key, record),) = c.records(2, 1).items()
    node = c.nodes[2]
    batch = node.engine.batch()
    batch.put(Table.CONTENT, node.table.slots[1].prefix + key, record[:-1] + b"\xff")
    node.engine.write(batch)
    node.table.takeovers.renew_ballot(node.table.slots[1])
    node.end_tick()
    c.stop(Finish, Compare)  # or the copy would be replaced at once
    assert c.transactions(2).is_unreadable(1)
    get = c.send(Get(B))
    assert (get.answer.code, get.answer.reason) == (Code.UNAVAILABLE, LOCKED)
    assert "the transactions of slot 1 cannot be read" in get.answer.detail
    c.stop()
    c.calm_down()
    assert c.read(B) == 1


def test_r32_full_disks_refuse_a_lock_but_never_a_finish(c):
    c.unfinished(put(A, 1), put(B, 1))
    for node in c.nodes.values():
        node.table.set_full(full=True, spare_bytes=1 << 20)
        node.end_tick()
    c.stop()
    assert c.read(B) == 1
    assert c.transact(Check(A, PRESENT), put(B, 2)).answer.code is Code.OVERLOADED
    assert type(c.transact(Delete(A), Delete(B)).answer) is Done
    c.assert_clean()


@pytest.mark.parametrize(("limit", "value"), [("INTENTS_MAX", 1), ("INTENTS_BYTES_MAX", 150)])
def test_r32_the_intents_of_a_node_are_limited(c, monkeypatch, limit, value):
    monkeypatch.setattr(f"kvstore.cluster.transactions.participant.{limit}", value)
    c.unfinished(put(A, 1), put(B, "x" * 30))
    assert c.transact(put(A, 1), put(B2, "x" * 30)).answer.code is Code.OVERLOADED
