"""The build of the ordered index waits only for a backlog that ends by itself."""

import pytest

import kvstore
from kvstore.node import indexer
from tests.support.indexed_stores import node_of, wait_until_ready
from tests.support.waiting import WAIT_S


@pytest.mark.long
def test_write_buffers_that_are_not_due_for_a_flush_do_not_stop_the_build(tmp_path, monkeypatch):
    monkeypatch.setattr(indexer, "PAGES_TO_START", 1)
    with kvstore.open(tmp_path, timeout=WAIT_S, durability="os") as db:
        db.put_many({f"{number:01000}": 1 for number in range(7_500)})
        assert node_of(db).engine.backlog() > 0.2
        db.scan_page(ordered=True, limit=1)
        wait_until_ready(db)
