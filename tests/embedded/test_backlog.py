"""An embedded store with a backlog of compactions."""

import threading

import pytest

import kvstore
from kvstore.node import indexer
from tests.support.indexed_stores import node_of, wait_until_ready
from tests.support.waiting import WAIT_S, wait_for


@pytest.mark.long
def test_write_buffers_that_are_not_due_for_a_flush_do_not_stop_the_build(tmp_path, monkeypatch):
    monkeypatch.setattr(indexer, "PAGES_TO_START", 1)
    with kvstore.open(tmp_path, timeout=WAIT_S, durability="os") as db:
        db.put_many({f"{number:01000}": 1 for number in range(7_500)})
        assert node_of(db).engine.backlog() > 0.2
        db.scan_page(ordered=True, limit=1)
        wait_until_ready(db)


@pytest.mark.long
def test_a_write_that_gets_no_answer_in_time_names_the_backlog(tmp_path):
    with kvstore.open(tmp_path, timeout=WAIT_S, durability="os") as db:
        node = node_of(db)
        node.engine.backlog = lambda: 0.9
        db.put("key", 1)
        wait_for(lambda: node.disk_backlog.throttles_writes, "the throttle")
        go_on = threading.Event()
        db._driver.transport.thread.call_soon(go_on.wait)
        try:
            with pytest.raises(kvstore.KVError, match="backlog of compactions"):
                db.put("key", 2, timeout=0.1)
        finally:
            go_on.set()
