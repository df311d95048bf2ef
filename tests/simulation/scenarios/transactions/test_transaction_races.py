"""Rare orders of events in transactions across slots, each step by step."""

import pytest

from kvstore.cluster.operations import PRESENT, Atomic, Check, Conflict, Done
from kvstore.cluster.replication.steps import Finish
from tests.cluster.test_rules_transactions import A, B, C, Slots, put
from tests.simulation.runtime.held_steps import TransactingCluster
from tests.support.core_harness import ClientCall
from tests.support.key_logs import lower_limits


def with_one_of_two_votes():
    c = Slots()
    asked = c.undecided(put(A, 1), put(B, 1), put(C, 1))
    c.stopped, kinds = (), c.stopped
    c.inject(*c.kept.pop(0))
    c.stopped = kinds
    c.settle()
    return c, asked


def renew_ballot_of_home(c):
    table = c.nodes[1].table
    table.takeovers.renew_ballot(table.slots[0])
    c.nodes[1].end_tick()


def test_a_late_vote_finds_the_other_intents_still_there():
    c, asked = with_one_of_two_votes()
    c.wait(300)
    c.stop()
    assert type(asked.answer) is Done
    assert [c.read(A), c.read(B), c.read(C)] == [1, 1, 1]


def test_a_retry_in_a_new_ballot_uses_no_vote_of_the_old_one():
    c, asked = with_one_of_two_votes()
    renew_ballot_of_home(c)
    c.stop()
    c.wait(200)
    c.retry(1, asked)
    c.wait(200)
    assert [c.read(A), c.read(B), c.read(C)] == [1, 1, 1]


def test_a_batch_that_was_settled_as_not_committed_is_not_decided_later():
    c = Slots()
    asked = c.undecided(put(A, 1), put(B, 1))
    futile = Atomic([Check(A, PRESENT)])
    settling = c.retry(1, ClientCall(futile, asked.client, asked.number, asked.seen, asked.slot))
    c.settle()
    assert type(settling.answer) is Conflict
    c.stop()
    assert [c.read(A), c.read(B)] == [None, None]


def test_a_decision_in_flight_commits_although_its_primary_steps_down():
    c = Slots()
    c.undecided(put(A, 1), put(B, 1))
    c.stopped = ()
    c.inject(*c.kept.pop())
    c.deliver_all()
    renew_ballot_of_home(c)
    c.wait(200)
    assert [c.read(A), c.read(B)] == [1, 1]


def test_a_key_that_expires_after_the_vote_is_still_written():
    c = Slots()
    c.run(put(B, 0, ttl_ms=100))
    c.unfinished(put(A, 1), put(B, 1, expect=PRESENT))
    c.wait(200)
    c.stop()
    assert c.read(B) == 1


def test_a_decision_outlasts_other_participants_and_the_key_log(monkeypatch):
    lower_limits(monkeypatch, short_entries=3, step=1)
    c = Slots()
    c.unfinished(put(A, 1), put(B, 1), put(C, 1))
    c.stopped = ()
    c.inject(*c.kept.pop(0))
    c.stopped = (Finish,)
    for value in range(5):
        c.write(put(A, value))
    c.trim_log(1)
    c.wait(700)
    c.kept.clear()
    c.stop()
    c.wait(100)
    assert [c.read(B), c.read(C)] == [1, 1]


@pytest.mark.long
def test_a_high_version_in_one_slot_saves_no_validation_in_another(monkeypatch):
    cluster = TransactingCluster(monkeypatch)
    keys, writer = [cluster.home_key, cluster.participant_key], cluster.another_caller()
    versions = {key: cluster.call(cluster.db.get_entry(key)).version for key in keys}
    lower, higher = sorted(keys, key=lambda key: [int(n, 16) for n in versions[key].split(".")])

    async def read_around_a_write(tx):
        first = await tx.get(higher)
        if not first:
            task = writer.process.spawn(cluster.write_both(1, writer.client))
            while not task.done():
                with tx.outside():
                    await cluster.db.get("other")
        return first, await tx.get(lower)

    assert cluster.call(cluster.db.transact(read_around_a_write)) == (1, 1)
