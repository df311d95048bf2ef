"""Writes that depend on each other share an fsync, and held operations are not lost or repeated.

Conditions are checked against the newest state, in flight or not (rule 1). So a chain of them takes
as many fsyncs as a single write.
"""

from unittest.mock import Mock

import msgspec
import pytest

from kvstore.cluster.operations import (
    ABSENT,
    PRESENT,
    Atomic,
    Check,
    Conflict,
    Delete,
    Deleted,
    Done,
    Found,
    Incr,
    Number,
    Put,
)
from kvstore.cluster.replication.slot import Primary
from tests.cluster.test_long_logs import count_reads
from tests.support.core_harness import NO_VERSION, SLOT, ClientCall, Cluster

RAW = msgspec.Raw(msgspec.msgpack.encode("value"))


def commit_with_one_fsync_each(c: Cluster) -> None:
    """Deliver what node 1 has in flight, sync two nodes once, and deliver the answers."""
    c.deliver_all()
    c.sync(1, 2)
    c.deliver_all()


def test_a_hundred_increments_take_one_fsync() -> None:
    c = Cluster()
    asked = [c.incr(1, b"n") for _ in range(100)]
    assert c.slot(1).sequence == 100, "each condition is checked against the write before"
    assert all(each.answer is None for each in asked)
    commit_with_one_fsync_each(c)
    numbers = [each.answer.value for each in asked if isinstance(each.answer, Number)]
    assert numbers == list(range(1, 101))


def test_a_chain_of_conditions_takes_one_fsync() -> None:
    c = Cluster()
    made = c.ask(1, Put(b"k", RAW, expect=ABSENT))
    refused = c.ask(1, Put(b"k", RAW, expect=ABSENT))
    version = c.primary(1).ballot_bytes + (1).to_bytes(8, "big")
    replaced = c.ask(1, Put(b"k", RAW, expect=version))
    too_late = c.ask(1, Delete(b"k", version))
    batch = c.ask(1, Atomic([Delete(b"k", PRESENT), Put(b"m", RAW, expect=ABSENT)]))
    stale = c.ask(1, Atomic([Check(b"m", ABSENT), Put(b"n", RAW)]))
    checked = c.ask(1, Atomic([Check(b"m", PRESENT), Check(b"k", ABSENT), Put(b"n", RAW)]))
    gone = c.ask(1, Delete(b"k"))
    missed = c.ask(1, Atomic([Put(b"k", RAW), Delete(b"k2", PRESENT)]))
    assert c.slot(1).sequence == 5, "a conflict writes nothing"
    commit_with_one_fsync_each(c)
    for each in (made, replaced, batch, checked):
        assert isinstance(each.answer, Done)
    assert isinstance(made.answer, Done)
    assert refused.answer == Conflict(made.answer.version)
    assert isinstance(replaced.answer, Done)
    assert too_late.answer == Conflict(replaced.answer.version)
    assert isinstance(batch.answer, Done)
    assert stale.answer == Conflict(batch.answer.version, b"m"), "a check reads what is in flight"
    assert isinstance(gone.answer, Deleted)
    assert not gone.answer.existed
    assert missed.answer == Conflict(b"", b"k2")
    assert c.value(1, b"k") is None, "all or nothing"
    assert c.value(1, b"m") == "value"


def cluster_during_handover() -> tuple[Cluster, ClientCall, ClientCall]:
    """Node 2 hands the slot back to node 1, and holds two increments meanwhile."""
    c = Cluster()
    c.depose(1)
    c.reconnect(1)
    c.settle()
    c.put(2, b"k", 5)
    c.pass_time(100, nodes=(2,))
    assert c.primary(2).handing_to == 1
    return c, c.incr(2, b"n"), c.incr(2, b"n")


def test_a_held_operation_that_is_withdrawn_is_not_carried_out() -> None:
    c, over, waits = cluster_during_handover()
    assert c.slot(2).sequence == 1
    taken = c.nodes[2].table.withdraw([SLOT], lambda ticket: ticket is over)
    assert taken == [over]
    c.settle()
    assert (over.answer, over.moved) == (None, [])
    assert waits.moved == [False]


def test_held_operations_are_carried_out_at_once_if_the_successor_dies() -> None:
    """A node that crashes after each start must not cost the clients a second each time."""
    c, first, second = cluster_during_handover()
    c.isolate(1)
    c.nodes[2].end_tick()
    c.settle()
    assert isinstance(first.answer, Number)
    assert isinstance(second.answer, Number)
    assert second.answer.value == 2


def test_held_operations_get_no_sequence_without_a_quorum() -> None:
    c, first, second = cluster_during_handover()
    for peer in (3, 1):
        c.isolate(peer)
    c.nodes[2].end_tick()
    assert first.moved == second.moved == [False], "both are returned as not started"
    assert c.slot(2).sequence == 1


def test_a_primary_that_reaches_no_quorum_takes_nothing() -> None:
    c = Cluster()
    before = c.put(1, b"k", 1)
    c.settle()
    for peer in (2, 3):
        c.nodes[1].table.peer_down(peer)
    refused = [c.put(1, b"k", 2), c.get(1, b"k")]
    assert [each.accepted for each in refused] == [False, False]
    assert c.slot(1).sequence == 1, "the operation gets no sequence"
    c.nodes[1].table.peer_up(3)
    again = c.ask(1, Incr(b"n", 1))
    c.settle()
    assert isinstance(before.answer, Done)
    assert isinstance(again.answer, Number)


def test_a_node_that_left_is_checked_only_for_slots_that_count_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    c = Cluster(ids=(1, 2, 3, 4))
    table = c.nodes[1].table
    table.peer_left(4)
    with monkeypatch.context() as patch:
        patch.setattr("kvstore.cluster.slot_table.is_quorum", None)  # requests must not call it
        assert c.get(1, b"k").accepted
    table.peer_left(3)
    table.peer_left(2)
    assert not c.get(1, b"k").accepted


def test_r5_the_retries_of_a_batch_read_the_key_log_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Regression: after a takeover all operations are retries, and each one read the whole key
    log."""
    monkeypatch.setattr("kvstore.cluster.replication.key_log.KEY_LOG_ENTRIES_MAX", 256)
    c = Cluster()
    asked = [c.incr(1, b"n", seen=NO_VERSION) for _ in range(100)]
    c.settle()
    c.depose(1)
    read = Mock(wraps=c.nodes[2].store.log_entries)
    monkeypatch.setattr(c.nodes[2].store, "log_entries", read)
    new = [c.new(Incr(b"n", 1)) for _ in range(100)]
    for each in (*asked, *new):
        c.submit(2, each, retry=each in asked)
    c.submit(2, new[0], retry=True)
    c.nodes[2].end_tick()
    c.settle()
    assert read.call_count == 1
    assert [each.answers[-1].value for each in (*asked, *new)] == [*range(1, 201)]  # type: ignore[union-attr]
    assert c.value(2, b"n") == 200


def test_r5_the_retries_of_a_batch_read_a_long_key_log_once_and_then_their_own_entries(monkeypatch):
    c = Cluster()
    asked = [c.incr(1, b"n") for _ in range(100)]
    c.settle()
    c.depose(1)
    reads = count_reads(c, 2, monkeypatch)
    for each in asked:
        c.submit(2, each, retry=True)
    c.nodes[2].end_tick()
    c.settle()
    assert sum(reads) <= 2 * len(asked)
    assert [each.answers[1].value for each in asked] == [*range(1, 101)]
    assert c.value(2, b"n") == 100


def test_r5_held_retries_that_fill_the_room_wait_for_the_new_ballot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvstore.cluster.replication.writes.RETRIED_OPERATIONS_MAX", 2)
    c = Cluster()
    node = c.nodes[1]
    asked = [c.new(Incr(b"n", 1)) for _ in range(4)]
    node.table.takeovers.renew_ballot(c.slot(1))
    node.end_tick()
    while not isinstance(c.slot(1).role, Primary):
        c.sync(*c.ids)
        c.deliver_all()
    assert not c.serves(1)
    for each in asked:
        c.submit(1, each, retry=True)
        assert each.accepted
    c.settle()
    assert [each.moved for each in asked] == [[True]] * 4
    assert c.value(1, b"n") == 2  # the first two, which filled the space
    for each in asked:
        c.retry(1, each)
        c.settle()
    assert c.value(1, b"n") == 4


def test_r5_ids_that_are_always_looked_up_are_not_remembered() -> None:
    c = Cluster()
    asked = c.new(Incr(b"n", 1), seen=b"")  # an HTTP `Idempotency-Key`
    for _ in range(2):
        c.retry(1, asked)
        c.settle()
    assert c.value(1, b"n") == 1
    assert not c.primary(1).retried_ids, "each such id would take memory until the next ballot"


def test_a_read_without_confirmation_is_moved_with_the_write_that_it_waits_for() -> None:
    """The peers are frozen for longer than a read waits for them, and the write commits later."""
    c = Cluster()
    c.hold(1, 2)
    c.hold(1, 3)
    written, read = c.put(1, b"k", 5), c.get(1, b"k")
    for _ in range(20):
        c.pass_time(1_000, nodes=(1,))
    assert read.moved == [True], "it is returned together with the write"
    c.first(1, read)
    c.release(1, 2)
    c.calm_down()
    assert isinstance(written.answer, Done)
    assert isinstance(read.answer, Found)
    assert read.moved == [True]
