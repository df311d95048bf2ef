"""Readers release the GIL now and then, but only if another thread needs it."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

import kvstore
from kvstore.embedded import read_pauses, transport
from kvstore.embedded.read_pauses import (
    AFTER_USE_S,
    AFTER_WRITE_S,
    PAUSE_PER_READER_S,
    READ_PAUSE_INTERVAL_S,
    READ_PAUSE_S,
)
from tests.support.waiting import WAIT_S, wait_for


@pytest.fixture
def db(tmp_path):
    with kvstore.open(tmp_path, timeout=WAIT_S) as store:
        store.put("{t}k", 1)
        yield store


@pytest.fixture
def pauses_in(db, monkeypatch):
    """A function that lets virtual time pass, makes a read, and returns the read's pauses."""
    now = 0.0
    slept = []
    own_pauses = read_pauses.ReadPauses()
    monkeypatch.setattr(transport, "pauses", own_pauses)
    monkeypatch.setattr(read_pauses, "time", SimpleNamespace(sleep=slept.append))
    monkeypatch.setattr(read_pauses, "monotonic", lambda: now)

    def run(read, after_s=2 * READ_PAUSE_INTERVAL_S):
        nonlocal now
        now += after_s
        slept.clear()
        assert read("{t}k") == 1
        return slept.copy()

    return run


def test_a_single_thread_never_pauses(db, pauses_in):
    db.put("other", 2)
    assert pauses_in(db.get) == []
    assert pauses_in(db.count) == []


def test_gets_pause_now_and_then_while_another_thread_is_writing(db, pauses_in):
    thread = db._driver.transport.thread
    go_on = threading.Event()
    thread.call_soon(go_on.wait)
    with ThreadPoolExecutor() as pool:
        try:
            pool.submit(list, db.scan(ordered=True))
            wait_for(lambda: len(thread._calls) == 1, "the scan is waiting")
            assert pauses_in(db.get) == []
            pool.submit(db.put, "other", 2)
            wait_for(lambda: len(thread._calls) == 2, "the put is waiting")
            assert pauses_in(db.get) == [READ_PAUSE_S]
            assert pauses_in(db.get, after_s=READ_PAUSE_INTERVAL_S / 2) == []
            assert pauses_in(db.get) == [READ_PAUSE_S]
        finally:
            go_on.set()
    assert pauses_in(db.get) == [READ_PAUSE_S]
    assert pauses_in(db.get, after_s=AFTER_WRITE_S) == []


def test_pages_pause_while_another_thread_uses_the_store(db, pauses_in):
    with ThreadPoolExecutor() as pool:
        pool.submit(db.count, "{t}").result()
    assert pauses_in(db.count) == [READ_PAUSE_S]
    assert pauses_in(db.get) == []
    transport.pauses._paused.update((-1, -2))
    assert pauses_in(db.count) == [READ_PAUSE_S + 2 * PAUSE_PER_READER_S]
    assert pauses_in(db.count, after_s=2 * AFTER_USE_S) == []


async def test_an_asyncio_page_queues_behind_a_waiting_call(tmp_path):
    async with kvstore.open_async(tmp_path, timeout=WAIT_S) as db:
        await db.put("{t}k", 1)
        thread = db._driver.transport._store.thread
        go_on = threading.Event()
        thread.call_soon(go_on.wait)
        try:
            assert await db.count("{t}") == 1
            calls = asyncio.gather(db.put("other", 2), db.count("{t}"))
            await asyncio.to_thread(wait_for, lambda: len(thread._calls) == 2, "both are waiting")
        finally:
            go_on.set()
        await calls
