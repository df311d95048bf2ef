"""Erasing deleted keys from the key logs (rule 20), and what goes on afterwards."""

import pytest

from kvstore.cluster.ballot import Ballot
from kvstore.cluster.operations import Code, Number
from kvstore.cluster.replication import key_log
from kvstore.cluster.replication.key_log import LogEntry
from kvstore.cluster.replication.messages import Erase
from kvstore.cluster.scheduling.erasure import RESEND_MS, STALLED_MS, is_old_delete
from kvstore.cluster.slot_table import SlotTable
from kvstore.node.snapshot_changes import KeptLogs, Marks
from kvstore.storage.engine import Table
from kvstore.wire.protocol import ListChanges, LogRange, MarkSnapshot
from tests.cluster.test_long_logs import assert_equal, write
from tests.cluster.test_watches import STARTED, TOO_OLD, Watcher
from tests.support.core_harness import MEMBERS, SLOT, Cluster

AGE_MS = 600_000
DELETED_AT = 2
"""The sequence of the delete in the fixture."""


@pytest.fixture
def c():
    """A quiet cluster, in which a key was deleted as long ago as the age limit."""
    c = Cluster()
    c.put(1, b"secret", 1)
    c.delete(1, b"secret")
    c.settle()
    c.pass_time(AGE_MS)
    c.settle()
    return c


def start(c, at):
    erasure = c.nodes[at].table.key_logs.erasure
    erasure.start()
    return erasure


def erase(c, at):
    erasure = start(c, at)
    while erasure.is_running:
        c.pass_time(RESEND_MS // 2)
        c.settle()
    return erasure


def logged_keys(c, at):
    return {key for entry in c.log(at) for key in entry.keys}


@pytest.mark.parametrize("at", [1, 2], ids=["primary", "member"])
@pytest.mark.parametrize("short_entries", [4, 256])
def test_r20_an_old_delete_leaves_all_logs_and_a_recent_one_stays(
    c, at, short_entries, monkeypatch
):
    monkeypatch.setattr(key_log, "KEY_LOG_ENTRIES_MAX", short_entries)
    c.nodes[1].table.key_logs.retention.entries_min = 4_096
    c.put(1, b"recent", 1)
    c.delete(1, b"recent")
    c.settle()
    assert erase(c, at).failed_slots == 0
    assert logged_keys(c, at) == {b"recent"}
    assert len(c.log(at)) >= short_entries
    assert_equal(c)

    before = c.position(1)
    assert erase(c, 3).failed_slots == 0
    assert c.position(1) == before, "a log without old deletes stays as it is"


def test_r20_a_long_log_is_searched_in_steps_and_needs_no_padding(c, monkeypatch):
    monkeypatch.setattr(key_log, "LOG_PAGE_BYTES", 100)
    monkeypatch.setattr("kvstore.cluster.scheduling.erasure.SEARCHED_BYTES_MAX", 1)
    c.nodes[1].table.key_logs.retention.entries_min = 4_096
    write(c, 50)
    c.delete(1, b"0")
    c.settle()
    deleted_at = c.slot(1).sequence
    c.pass_time(AGE_MS)
    write(c, 20)
    erase(c, 2)
    assert (c.slot(2).log_begin, c.slot(2).sequence) == (deleted_at + 1, deleted_at + 21)


def test_r20_restarts_do_not_make_a_delete_younger(c):
    for node in MEMBERS:
        c.crash(node)
    c.calm_down()
    erase(c, 1)
    assert not logged_keys(c, 1)


def test_r20_the_age_of_a_delete():
    def is_old(deleted, deleted_ms):
        entry = LogEntry(1, 1, 0, 0, [b"key"], None, deleted, deleted_ms)
        return is_old_delete(entry, 10 * AGE_MS, AGE_MS)

    assert is_old([0], 9 * AGE_MS)
    assert not is_old([0], 9 * AGE_MS + 1)
    assert not is_old([0], 10 * AGE_MS + 5_000), "the primary's clock was a little ahead"
    assert is_old([0], 100 * AGE_MS), "the primary's clock was wrong"
    assert is_old([0], 0), "release 0.12 stored no time"
    assert is_old(None, 0), "release 0.4 did not mark deletes"
    assert not is_old([], 0)


def test_r20_a_lost_request_is_repeated_at_the_next_primary(c):
    erasure = start(c, 3)
    c.pass_time(1)
    assert c.drop(3, 1, Erase)
    c.depose(1)
    c.calm_down()
    assert (erasure.is_running, erasure.failed_slots) == (False, 0)
    assert not logged_keys(c, 3)


def test_r20_an_erasure_without_a_quorum_ends_with_a_failure(c):
    c.isolate(2)
    c.isolate(3)
    began_ms = c.now_ms
    assert erase(c, 1).failed_slots == 1
    assert STALLED_MS <= c.now_ms - began_ms <= STALLED_MS + RESEND_MS
    assert c.slot(1).sequence == DELETED_AT


def test_r20_the_primary_ignores_other_ballots_and_uncommitted_sequences(c):
    c.delete(1, b"other")
    c.inject(2, 1, Erase(SLOT, c.primary(1).ballot, DELETED_AT + 1))
    c.inject(2, 1, Erase(SLOT, Ballot(0, 2), DELETED_AT))
    assert c.slot(1).sequence == DELETED_AT + 1


@pytest.mark.parametrize("has_failover", [False, True])
def test_r11_a_member_that_has_the_erased_delete_needs_no_whole_copy(c, has_failover):
    c.isolate(3)
    erase(c, 1)
    if has_failover:
        c.crash(1)
        c.calm_down()
    for node in (1, 2):
        c.drop(node, 3)
    c.reconnect(3)
    c.calm_down()
    assert c.slot(3).generation == 0
    assert not logged_keys(c, 3)
    assert_equal(c)


def test_r11_a_member_that_has_missed_the_erased_delete_loses_the_key(c):
    c.put(1, b"missed", 1)
    c.settle()
    c.isolate(3)
    c.delete(1, b"missed")
    c.settle()
    c.pass_time(AGE_MS, nodes=[1, 2])
    erase(c, 1)
    c.drop(1, 3)
    c.reconnect(3)
    c.calm_down()
    assert c.slot(3).generation == 1
    assert_equal(c)


def test_r43_only_a_watcher_that_has_missed_the_erased_delete_is_too_old(c):
    erase(c, 1)
    newest = c.slot(1).sequence
    assert Watcher(c, 1, DELETED_AT).take_events()[-1] == (STARTED, newest)
    assert Watcher(c, 1, DELETED_AT - 1).take_events() == [(TOO_OLD, newest)]


def test_r35_a_continuous_backup_that_has_the_erased_delete_goes_on(c):
    marked, prefixes, marks = c.version(1), {SLOT: c.slot(1).prefix}, Marks()
    marks.add(MarkSnapshot(1, backup=1, mark="point", previous=""), prefixes, now=0)
    erase(c, 1)
    c.put(1, b"new", 1)
    c.settle()
    logs = KeptLogs(c.nodes[1].engine.cursor(Table.LOG), prefixes, {SLOT: c.version(1)})
    request = ListChanges(2, "point", [LogRange(SLOT, marked, above=DELETED_AT)])
    assert logs.list_changes(request, marks).slots[SLOT].exists == {b"new": True}


def test_r5_no_retry_happens_twice_after_an_erasure(c):
    old = c.incr(1, b"n", seen=c.version(1))
    c.delete(1, b"n")
    c.settle()
    c.pass_time(AGE_MS)
    recent = c.incr(1, b"n", seen=c.version(1))
    c.settle()
    erase(c, 1)
    old_again, recent_again = c.retry(1, old), c.retry(1, recent)
    c.settle()
    assert old_again.answer.code is Code.UNKNOWN
    assert isinstance(recent.answer, Number)
    assert recent_again.answer == recent.answer
    assert c.value(1, b"n") == 1


def test_r50_nothing_is_erased_while_two_clocks_disagree(c, monkeypatch):
    c.put(1, b"recent", 1)
    c.delete(1, b"recent")
    c.settle()
    set_time = SlotTable.set_time

    def disagreeing(table, now_ms, unix_ms):
        set_time(table, now_ms, unix_ms=0, ttl_start_ms=unix_ms + AGE_MS)

    monkeypatch.setattr(SlotTable, "set_time", disagreeing)
    assert erase(c, 1).failed_slots == 1
    assert b"recent" in logged_keys(c, 1)


@pytest.mark.parametrize(
    ("is_known", "error_ms"), [(False, 10 * AGE_MS), (False, -AGE_MS), (True, 10 * AGE_MS)]
)
def test_r5_a_wrongly_dated_delete_is_old_only_after_the_node_has_held_it(
    c, is_known, error_ms, monkeypatch
):
    set_time = SlotTable.set_time

    def wrong(table, now_ms, unix_ms):
        set_time(table, now_ms, (unix_ms + error_ms) * is_known, unix_ms + error_ms)

    first = c.incr(1, b"n", seen=b"")
    c.put(1, b"recent", 1)
    with monkeypatch.context() as meanwhile:
        meanwhile.setattr(SlotTable, "set_time", wrong)
        c.pass_time(1)
        c.delete(1, b"recent")
        c.settle()
    erasure = erase(c, 2)
    c.retry(1, first)
    c.settle()
    assert c.value(1, b"n") == 1
    assert logged_keys(c, 2) == {b"n", b"recent"}
    assert erasure.undated_slots == 1

    for _ in range(2):
        c.pass_time(AGE_MS)
        c.settle()
    assert erase(c, 2).undated_slots == 0
    assert not logged_keys(c, 2)
