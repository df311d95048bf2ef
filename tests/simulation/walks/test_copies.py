"""Whole copies with small key logs and pages of one record, and pages that arrive too late."""

import msgspec
import pytest

from kvstore.cluster.ballot import NO_POSITION, Ballot
from kvstore.cluster.replication import key_log, retention, transfer, writes
from kvstore.cluster.replication.context import Context
from kvstore.cluster.replication.messages import Accept, Ask, Chunk, Drop, Fetch, Willing
from kvstore.cluster.replication.resending import SEND_AGAIN_MS
from kvstore.cluster.replication.slot import Copy, Slot
from kvstore.cluster.replication.slot_config import SlotConfig
from kvstore.storage.engine import Table
from kvstore.storage.keyspace import record_prefix
from tests.simulation.seeds import chunks
from tests.simulation.walks import random_walk
from tests.simulation.walks.random_walk import World
from tests.support.core_harness import SLOT, Cluster

pytestmark = pytest.mark.long

KEYS = tuple(b"key-%d" % n for n in range(7))

WHOLE_LOG = 1_000_000
"""With pages of this size, a copy gets to its records soon enough for writes to meet it there."""


@pytest.fixture(autouse=True)
def everything_is_too_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer, "CHUNK_BYTES", 1)
    monkeypatch.setattr(transfer, "PAGE_BYTES", 1)
    monkeypatch.setattr(key_log, "LOG_PAGE_BYTES", 1)
    monkeypatch.setattr(retention, "SLOT_ENTRIES_MAX", 1)
    monkeypatch.setattr(retention, "BUDGET_BYTES_DEFAULT", 0)  # so that ticks trim the logs too
    monkeypatch.setattr(random_walk, "KEYS", KEYS)


@pytest.mark.parametrize(("log_entries", "log_page_bytes"), [(1, WHOLE_LOG), (3, 1)])
@pytest.mark.parametrize("seeds", chunks(40, size=10, quick=10))
def test_copies_end_equal_whatever_happens_meanwhile(
    seeds, log_entries, log_page_bytes, monkeypatch
):
    monkeypatch.setattr(key_log, "LOG_PAGE_BYTES", log_page_bytes)
    monkeypatch.setattr(key_log, "KEY_LOG_ENTRIES_MAX", log_entries)
    for seed in seeds:
        World(seed, steps=700).run()


@pytest.mark.long
def test_the_walk_notices_an_accept_that_does_not_reach_the_copy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def follow(slot: Slot, copy: Copy, sender: int, accept: Accept, ctx: Context) -> None:
        """Count an Accept without applying its changes."""
        if accept.sequence == copy.content.sequence + 1:
            writes.apply(copy.content, msgspec.structs.replace(accept, changes=[]), ctx)

    monkeypatch.setattr(key_log, "KEY_LOG_ENTRIES_MAX", 1)
    monkeypatch.setattr(key_log, "LOG_PAGE_BYTES", WHOLE_LOG)
    monkeypatch.setattr(writes, "follow", follow)
    with pytest.raises(AssertionError):
        walk_many(400)


def walk_many(seeds: int) -> None:
    for seed in range(seeds):
        World(seed, steps=700).run()


def copying() -> Cluster:
    """Return a cluster where node 3 missed four keys and has received the first record of a
    copy."""
    c = copying_the_log()
    while (copy := c.slot(3).copy) is not None and not copy.after:
        c.sync(3)
        c.deliver(3, 1, Fetch)
        c.deliver(1, 3, Chunk)
    assert copy is not None
    return c


def copying_the_log() -> Cluster:
    """The same, where node 3 has received only the first entry of the key log."""
    c = Cluster()
    c.isolate(3)
    for key in KEYS[:4]:
        c.put(1, key, 1)
    c.trim_log(1)
    c.settle()
    c.drop(1, 3)
    c.reconnect(3)
    for _ in range(20):
        c.pass_time(100)
        for node in (1, 2, 3):
            c.nodes[node].end_tick()
            c.nodes[node].sync()
        if c.sent(1, 3, Chunk):
            break
        for a in (1, 2, 3):
            for b in (1, 2, 3):
                if a != b:
                    c.deliver(a, b)
    assert c.sent(1, 3, Chunk)
    c.deliver(1, 3, Chunk)
    copy = c.slot(3).copy
    assert copy is not None
    assert copy.logged == c.slot(1).log_begin
    return c


def test_a_late_page_of_the_key_log_leaves_no_hole() -> None:
    c = copying_the_log()
    at = c.position(1)
    newest = c.nodes[1].store.log_entries(c.slot(1).prefix, at.sequence - 1)
    assert at.sequence > c.slot(3).copy.logged + 1
    c.inject(1, 3, Chunk(SLOT, at.established, None, at.sequence, b"", [], True, newest))
    c.settle()
    assert c.content(3) == c.content(1)


def test_a_doubled_page_of_the_key_log_changes_nothing() -> None:
    c = copying_the_log()
    pages: list[Chunk] = []
    while not (pages and pages[-1].changes):
        c.sync(3)
        c.deliver(3, 1, Fetch)
        pages += c.sent(1, 3, Chunk)
        if not pages[-1].changes:
            c.deliver(1, 3, Chunk)
    c.inject(1, 3, pages[-2])
    c.settle()
    assert c.content(3) == c.content(1)


def test_a_page_that_an_accept_overtook_is_fetched_again() -> None:
    c = copying()
    c.sync(3)
    c.deliver(3, 1, Fetch)
    c.nodes[1].end_tick()
    (page,) = c.sent(1, 3, Chunk)
    key = page.changes[0][0]
    c.put(1, key, 2)
    c.nodes[1].end_tick()
    c.deliver(1, 3, Accept)  # overtakes the page, which has the old value
    c.deliver(1, 3, Chunk)
    c.settle()
    assert c.value(3, key) == 2
    assert c.content(3) == c.content(1)


def test_one_copy_is_enough_though_the_primary_goes_on_writing() -> None:
    c = copying()
    for number in range(len(KEYS)):
        c.put(1, KEYS[number], 2)
        c.deliver(1, 3)
        c.sync(3)
        c.deliver(3, 1)
    c.settle()
    assert c.content(3) == c.content(1)
    assert c.slot(3).generation == 1


def test_a_primary_is_not_deposed_while_it_sends_a_copy() -> None:
    """The primary may need this copy to be established, however long that takes."""
    c = copying()
    c.nodes[3].table.peer_leads(1, (), [SLOT])
    c.inject(2, 3, Ask(SLOT, Ballot(9, 2), NO_POSITION))
    assert not c.sent(3, 2, Willing)
    c.pass_time(SEND_AGAIN_MS + 1, nodes=())
    c.inject(2, 3, Ask(SLOT, Ballot(9, 2), NO_POSITION))
    assert c.sent(3, 2, Willing), "the copy has come to a halt"


def test_a_doubled_page_changes_nothing() -> None:
    c = copying()
    c.sync(3)
    c.deliver(3, 1, Fetch)
    c.nodes[1].end_tick()
    (page,) = c.sent(1, 3, Chunk)
    c.deliver(1, 3, Chunk)
    c.inject(1, 3, page)
    c.settle()
    assert c.content(3) == c.content(1)


def test_a_crash_during_a_copy_keeps_the_old_content_and_the_copy_begins_again() -> None:
    c = copying()
    held = c.position(3)
    c.crash(3)
    assert c.position(3) == held
    c.calm_down()
    assert c.content(3) == c.content(1)
    assert c.slot(3).generation > 0


def test_a_dropped_slot_leaves_no_rest_of_an_interrupted_copy() -> None:
    c = copying()
    c.nodes[3].sync()
    c.crash(3)
    c.inject(1, 3, Drop(SLOT, c.position(1), SlotConfig(((1, 2),))))
    assert not c.holds(3)
    c.nodes[3].end_tick()
    engine = c.nodes[3].engine
    begin, end = record_prefix(SLOT, 0), record_prefix(SLOT + 1, 0)
    assert not engine.scan(Table.RECORDS, begin, end, limit=9)
    assert not engine.scan(Table.LOG, begin, end, limit=9)
