"""Increments in batches (R34): races step by step, and a crash at each step of the commit."""

import pytest
from msgspec import Raw
from msgspec.structs import replace

from kvstore.cluster.large_values import RESERVATIONS
from kvstore.cluster.old_forms import ADDABLE, incr_as_put
from kvstore.cluster.operations import Atomic, Code, Incr, PutManifest
from kvstore.cluster.replication.steps import Finish, Finished, Lock, Vote
from kvstore.node.ports.checks import check_operation
from tests.cluster.test_rules_transactions import A, B, C, Slots, put
from tests.simulation.runtime.held_steps import TransactingCluster


def add(key, by=1):
    return incr_as_put(Incr(key, by))


def test_r34_no_increment_is_lost_between_the_vote_and_the_decision():
    c = Slots()
    c.undecided(add(A), add(B))
    c.run(Atomic([add(A, 10)]))
    c.run(Atomic([add(B, 10)]))
    c.stop()
    c.wait(100)
    assert [c.read(A), c.read(B)] == [11, 11]


def test_r34_a_retry_adds_nothing():
    c = Slots()
    c.retry(1, c.transact(add(A), add(B)))
    c.wait(100)
    assert [c.read(A), c.read(B)] == [1, 1]


def test_r34_an_expired_counter_begins_at_0_without_a_time_to_live():
    c = Slots()
    c.run(put(B, 5, ttl_ms=50))
    c.wait(100)
    c.transact(add(A), add(B))
    c.wait(100)
    assert c.read(B) == 1


@pytest.mark.parametrize("wrong", [A, B])
def test_r34_a_wrong_value_aborts_the_batch(wrong):
    c = Slots()
    c.run(put(wrong, "text"))
    asked = c.transact(add(A), add(B), add(C))
    assert [c.read(wrong), c.read(C)] == ["text", None]
    assert asked.answer.key == wrong


@pytest.mark.parametrize(
    "write",
    [
        add(b""),
        add(RESERVATIONS),
        add(A, 2**63),
        add(A, "1"),
        replace(add(A), ttl_ms=1),
        PutManifest(A, Raw(b"\x01"), expect=ADDABLE),
    ],
)
def test_a_malformed_increment_is_refused(write):
    assert check_operation(Atomic([write]), 3).code is Code.BAD_REQUEST


@pytest.mark.long
@pytest.mark.parametrize("victim", ["home", "participant"])
@pytest.mark.parametrize("step", [Lock, Vote, Finish, Finished])
def test_each_function_runs_and_counts_once_despite_a_crash(monkeypatch, step, victim):
    async def count(tx):
        runs.append([tx.incr(key) for key in keys])

    cluster = TransactingCluster(monkeypatch)
    keys, runs = [cluster.home_key, cluster.participant_key], []
    cluster.keep_back(step)
    tasks = [cluster.caller.process.spawn(cluster.db.transact(count)) for _ in range(4)]
    cluster.run_until(lambda: bool(cluster.kept))
    getattr(cluster, victim).crash(silently=False)
    cluster.lose()
    cluster.run_until(lambda: all(task.done() for task in tasks), 30)
    assert cluster.call(cluster.db.get_many(keys)) == dict.fromkeys(keys, 4)
    assert len(runs) == 4
