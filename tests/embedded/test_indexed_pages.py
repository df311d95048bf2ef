"""Pages from the ordered index are read on the caller's thread, and show only what is committed."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count

import pytest

import kvstore
from kvstore.node import indexer
from tests.embedded.test_pages import at_step_of_read
from tests.support.waiting import WAIT_S, wait_for

KEYS = [f"key:{number}" for number in range(8)]


@pytest.fixture(autouse=True)
def _start_the_index_at_once(monkeypatch):
    monkeypatch.setattr(indexer, "PAGES_TO_START", 0)


@contextmanager
def opened(path):
    """Open a store whose next page can be read on this thread."""
    with kvstore.open(path, slot_count=8, timeout=WAIT_S) as db:
        db.put_many(dict.fromkeys(KEYS, 1))
        node = node_of(db)
        wait_for(lambda: node.indexer.status().state == "ready", "the index")
        wait_for(lambda: not node.table.reads.ctx.locks, "the locks")
        assert page(db) == KEYS  # the node now has a group of these slots
        yield db


def node_of(db):
    return db._driver.transport._node


def page(db, **options):
    return db.scan_page("key:", ordered=True, **options).keys


def before_the_next_page(monkeypatch, db, action):
    """Call ``action`` on the caller's thread, between the first checks and the read of the keys."""
    index = node_of(db).engine.index
    first_keys = index.first_keys

    def late(*arguments, is_shared):
        assert is_shared
        monkeypatch.setattr(index, "first_keys", first_keys)
        action()
        return first_keys(*arguments, is_shared=True)

    monkeypatch.setattr(index, "first_keys", late)


def test_a_page_does_not_need_the_event_loop(tmp_path):
    with opened(tmp_path) as db:
        go_on = threading.Event()
        db._driver.transport.thread.call_soon(go_on.wait)
        try:
            assert page(db, limit=3, reverse=True) == KEYS[:-4:-1]
        finally:
            go_on.set()


def test_a_delete_that_begins_during_the_read_is_not_seen(tmp_path, monkeypatch):
    def begin_a_delete():
        pool.submit(db.delete, KEYS[0])
        wait_for(lambda: node.store.read_written(record_keys).count(None), "the write")

    with opened(tmp_path) as db, ThreadPoolExecutor() as pool:
        node, go_on = node_of(db), threading.Event()
        record_keys = [key for key, _ in node.engine.scan(0, b"", b"\0\x08", limit=99)]
        sync = node.engine._sync
        monkeypatch.setattr(node.engine, "_sync", lambda mark: (go_on.wait(), sync(mark)))
        before_the_next_page(monkeypatch, db, begin_a_delete)
        try:
            with pytest.raises(kvstore.Unavailable):
                page(db, timeout=0.3)
        finally:
            go_on.set()


def test_a_page_of_a_group_that_has_ended_meanwhile_is_read_again(tmp_path, monkeypatch):
    with opened(tmp_path) as db:
        groups = node_of(db).table.reads.groups
        before_the_next_page(monkeypatch, db, groups.by_numbers.clear)
        assert page(db) == KEYS
        assert groups.by_numbers


def test_an_expired_key_is_left_out(tmp_path, monkeypatch):
    with opened(tmp_path) as db:
        db.put(KEYS[0], 1, ttl=3_600)
        node = node_of(db)
        later_ms = node.clock.unix_ms() + 7_200_000
        monkeypatch.setattr(node.gets, "_expiry_ms", lambda: later_ms)
        monkeypatch.setattr(node.clock.own, "unix_ms", lambda: later_ms)
        assert page(db) == KEYS[1:]


@pytest.mark.long
def test_closing_at_any_line_of_a_read_frees_the_directory_at_once(tmp_path):
    def close_and_reopen():
        db.close()
        kvstore.open(tmp_path).close()

    for step in count():
        with (
            opened(tmp_path) as db,
            at_step_of_read(step, close_and_reopen) as done,
            suppress(kvstore.ClientClosed),
        ):
            assert page(db, limit=1) == KEYS[:1]
        if not done:
            break
    assert step > 15


@pytest.mark.parametrize("kind", [KeyboardInterrupt, TimeoutError])
def test_an_interrupt_at_any_line_of_a_read_ends_only_its_call(tmp_path, kind):
    def interrupt():
        raise kind

    errors = []  # as a notebook keeps its last traceback
    with opened(tmp_path) as db:
        for step in count():
            with at_step_of_read(step, interrupt) as done:
                try:
                    assert page(db) == KEYS
                except kind as error:
                    errors.append(error)
            if not done:
                break
    assert len(errors) == step > 20
    kvstore.open(tmp_path).close()


@pytest.mark.long
def test_scans_beside_moves_between_slots_see_one_moment(tmp_path):
    def move():
        for number in range(300):
            db.batch({f"coin:{(number + 1) % 20}": 1}, deletes=[f"coin:{number % 20}"])

    with opened(tmp_path) as db, ThreadPoolExecutor() as pool:
        db.put("coin:0", 1)
        moving = pool.submit(move)
        while not moving.done():
            assert len(db.transact(lambda tx: tx.scan("coin:"))) == 1
        moving.result()
