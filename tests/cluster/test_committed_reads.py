"""Rule 6: a get waits for the write that it shows, and for no other.

Each condition of the rule has a planted bug, which one of the scenarios must find.
"""

import sys
from functools import partial
from itertools import count

import msgpack
import pytest

from kvstore.cluster.ballot import Ballot
from kvstore.cluster.operations import ABSENT, Atomic, Delete, Found, Get, Scan
from kvstore.cluster.records import decode_record
from kvstore.cluster.replication.messages import Step
from kvstore.cluster.replication.reads import Reads
from kvstore.cluster.replication.steps import CoordinationId, Finish, Lock
from tests.cluster.test_rules_transactions import B2, B, Slots, put
from tests.simulation.planted import reads as planted_reads

SLOT = 1
"""The slot of the keys `B` and `B2`."""

WAITS = "waits"


def value_of(record):
    return None if record is None else msgpack.unpackb(decode_record(record).value)


def cluster_for(get):
    """Return a cluster in which `B` is "old". Writes commit only when the test settles it."""
    c = Slots([(1,)] * 4) if get is on_another_thread else Slots()
    c.run(put(B, "old"))
    return c


def one_by_one(c, key):
    asked = c.send(Get(key))
    c.deliver_all()
    if asked.answer is None:
        return WAITS
    return value_of(asked.answer.record if type(asked.answer) is Found else None)


def batched(c, key):
    node = c.nodes[c.leader(SLOT)]
    node.gets.clear()
    node.table.reads.join_gets([key], "ticket", lambda: c.unix_ms)
    node.end_tick()
    c.deliver_all()
    return value_of(node.gets[0][1][0]) if node.gets else WAITS


def on_another_thread(c, key):
    records = c.nodes[1].table.reads.read_alone([key], lambda: c.unix_ms)
    return WAITS if records is None else value_of(records[0])


GETS = [one_by_one, batched, on_another_thread]


@pytest.mark.parametrize("get", GETS)
def test_a_get_does_not_wait_for_writes_of_other_keys(get):
    c = cluster_for(get)
    c.send(put(B2, 1))
    c.send(Delete(B2))
    assert get(c, B) == "old"


@pytest.mark.parametrize("get", GETS)
def test_an_absent_key_does_not_wait_for_puts(get):
    c = cluster_for(get)
    c.run(Delete(B))
    c.send(put(B2, 1))
    assert get(c, B) is None


@pytest.mark.parametrize("get", GETS)
def test_a_record_of_an_earlier_ballot_does_not_wait(get):
    c = cluster_for(get)
    c.crash(c.leader(SLOT))
    c.calm_down()
    c.send(put(B2, 1))
    assert get(c, B) == "old"


@pytest.mark.parametrize("get", GETS)
def test_a_get_waits_for_a_put_of_its_key(get):
    c = cluster_for(get)
    c.send(put(B, "new"))
    assert get(c, B) == WAITS
    c.settle()
    assert get(c, B) == "new"


@pytest.mark.parametrize("get", GETS)
def test_a_get_waits_for_a_delete_of_its_key(get):
    c = cluster_for(get)
    c.send(Atomic([Delete(B), put(B2, 1)]))
    c.send(put(B2, 2))
    assert get(c, B) == WAITS
    c.settle()
    assert get(c, B) is None


@pytest.mark.parametrize("get", GETS)
def test_a_get_waits_for_the_delete_of_its_expired_key(get):
    c = cluster_for(get)
    c.run(put(B, "short-lived", ttl_ms=10))
    c.pass_time(20)
    assert one_by_one(c, B) == WAITS
    assert get(c, B) == WAITS


@pytest.mark.parametrize("op", [put(B2, 2, expect=ABSENT), Scan(SLOT, b"b", b"", 9, False)])
def test_a_failed_condition_and_a_page_wait_for_the_slot(op):
    c = cluster_for(one_by_one)
    c.send(put(B2, 1))
    asked = c.send(op)
    c.deliver_all()
    assert asked.answer is None
    c.settle()
    assert asked.answer is not None


# -- the store's thread runs in the middle of a read ---------------------------------------------

READ_ALONE = Reads.read_alone.__code__


def interrupted_read(c, keys, line, interruption):
    """Call ``interruption`` before the read's ``line``-th line; return None if it has fewer."""
    lines = count()

    def trace(frame, event, _):
        if event == "line" and next(lines) == line:
            interruption()
        return trace if frame.f_code is READ_ALONE else None

    tracer = sys.gettrace()
    sys.settrace(trace)
    try:
        records = c.nodes[1].table.reads.read_alone(keys, lambda: c.unix_ms)
    finally:
        sys.settrace(tracer)
    if next(lines) <= line:
        return None
    return WAITS if records is None else tuple(map(value_of, records))


def all_results(prepare, keys=(B,)):
    """Return what a read can give if the function that ``prepare`` returns runs at any line."""
    results = set()
    for line in count():
        c = cluster_for(on_another_thread)
        if (result := interrupted_read(c, [*keys], line, prepare(c))) is None:
            return results
        results.add(result)
    raise AssertionError


def test_a_write_of_another_key_during_the_read_does_not_matter():
    assert all_results(lambda c: partial(c.send, put(B2, 1))) == {("old",)}


@pytest.mark.parametrize("op", [put(B, "new"), Delete(B)])
def test_an_uncommitted_write_during_the_read_is_not_shown(op):
    assert all_results(lambda c: partial(c.send, op)) == {("old",), WAITS}


def test_a_batch_that_commits_during_the_read_is_shown_whole(monkeypatch):
    monkeypatch.setattr("kvstore.cluster.replication.reads.READ_AT_ONCE", 1)
    batch = Atomic([put(B, "new"), put(B2, "new")])
    results = all_results(lambda c: partial(c.run, batch), keys=(B, B2))
    assert results == {("old", None), ("new", "new"), WAITS}


@pytest.mark.parametrize("stage", ["proposed", "written", "committed"])
def test_a_lock_that_is_released_during_the_read_hides_no_write(stage):
    """The transaction was answered before the read began, so "old" would be a stale result."""
    coordination = CoordinationId(0, Ballot(1, 1), 1)

    def lock(c):
        c.inject(1, 1, Step(SLOT, Lock(coordination, [put(B, "new")], may_wait=True)))
        c.settle()
        return partial(finish, c.nodes[1])

    def finish(node):
        held = node.table.reads.ctx.locks[SLOT].intents[coordination]
        node.table.receive(1, [Step(SLOT, Finish(coordination, held.version))])
        assert not node.table.reads.ctx.intents
        if stage != "proposed":
            node.end_tick()
        if stage == "committed":
            node.sync()

    assert all_results(lock) == ({("new",), WAITS} if stage == "committed" else {WAITS})


# -- planted bugs --------------------------------------------------------------------------------


@pytest.mark.parametrize("get", GETS)
@pytest.mark.parametrize(
    ("plant", "scenario"),
    [
        (planted_reads.get_ignores_its_put, test_a_get_waits_for_a_put_of_its_key),
        (planted_reads.get_ignores_deletes, test_a_get_waits_for_a_delete_of_its_key),
        (planted_reads.get_ignores_deletes, test_a_get_waits_for_the_delete_of_its_expired_key),
    ],
)
def test_a_get_that_does_not_wait_is_noticed(plant, scenario, get, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=WAITS):
        scenario(get)


@pytest.mark.parametrize("stage", ["proposed", "written", "committed"])
@pytest.mark.parametrize("plant", [planted_reads.released_lock_ignored, planted_reads.lock_ignored])
def test_an_ignored_lock_is_noticed(plant, stage, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(AssertionError, match="old"):
        test_a_lock_that_is_released_during_the_read_hides_no_write(stage)


def test_a_commit_during_the_read_that_counts_is_noticed(monkeypatch):
    planted_reads.commit_during_read_counts(monkeypatch)
    with pytest.raises(AssertionError, match="'old', 'new'"):
        test_a_batch_that_commits_during_the_read_is_shown_whole(monkeypatch)
