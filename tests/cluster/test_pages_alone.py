"""Rule 6: a page that another thread reads is committed, and equal to an ordinary page."""

import pytest

from kvstore.cluster.ballot import Ballot
from kvstore.cluster.operations import Delete, Scan
from kvstore.cluster.replication.messages import Step
from kvstore.cluster.replication.scan import page_alone
from kvstore.cluster.replication.steps import CoordinationId, Finish, Lock
from tests.cluster.test_rules_transactions import B2, B, Slots, put

SLOT = 1
"""The slot of the keys `B` and `B2`."""

ALL = Scan(SLOT, b"b", b"", 9, values=True)


@pytest.fixture
def c():
    cluster = Slots([(1,)] * 4)
    cluster.run(put(B, "old"))
    cluster.run(put(B2, "old", ttl_ms=60_000))
    return cluster


def read(c, op=ALL, later_ms=0):
    table = c.nodes[c.leader(SLOT)].table
    return page_alone(table.slots[SLOT], op, table.reads.ctx, c.unix_ms + later_ms)


def after_the_rows_are_read(c, monkeypatch, action):
    store = c.nodes[1].table.reads.ctx.store
    written_rows = store.written_rows

    def interrupted(*arguments):
        rows = written_rows(*arguments)
        action()
        return rows

    monkeypatch.setattr(store, "written_rows", interrupted)


@pytest.mark.parametrize(
    "op",
    [
        ALL,
        Scan(SLOT, b"b", b"", 1, values=False, positions=True),
        Scan(SLOT, b"b", b"", 2, values=False, sizes=True),
        Scan(SLOT, b"b", b"", -9, values=True, reverse=True, bytes_max=1),
        Scan(SLOT, b"b", b"z", 9, values=True),
    ],
)
def test_the_page_is_that_of_an_ordinary_scan(c, op):
    assert read(c, op) == c.run(op).answer


def test_a_slot_with_other_copies_needs_their_confirmation():
    assert read(Slots()) is None


def test_an_expired_key_must_be_deleted_first(c):
    assert read(c, later_ms=120_000) is None


def test_an_uncommitted_write_is_not_shown(c):
    c.send(Delete(B))
    assert read(c) is None
    c.settle()
    assert read(c).keys == [B2]


def test_a_lock_hides_no_write_even_if_it_is_released_during_the_read(c, monkeypatch):
    coordination = CoordinationId(0, Ballot(1, 1), 1)
    c.inject(1, 1, Step(SLOT, Lock(coordination, [put(B, "new")], may_wait=True)))
    c.settle()
    assert read(c) is None

    def finish():
        ctx = c.nodes[1].table.reads.ctx
        version = ctx.locks[SLOT].intents[coordination].version
        c.inject(1, 1, Step(SLOT, Finish(coordination, version)))
        c.settle()
        assert not ctx.locks

    after_the_rows_are_read(c, monkeypatch, finish)
    assert read(c) is None
