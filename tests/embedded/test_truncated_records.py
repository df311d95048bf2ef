"""A record that is shorter than its header fails the scan, and not the store."""

import pytest

import kvstore
from kvstore.storage.engine import Table
from tests.support.waiting import WAIT_S


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("in_memory", [False, True])
def test_a_scan_reports_a_truncated_record(tmp_path, in_memory, ordered):
    with kvstore.open(":memory:" if in_memory else tmp_path, slot_count=2, timeout=WAIT_S) as db:
        node = db._driver.transport._node

        def truncate():
            batch = node.engine.batch()
            batch.put(Table.RECORDS, node.table.slots[0].prefix + b"short", b"abc")
            node.engine.write(batch)

        db._driver.transport.thread.call_soon(truncate)
        db.put("before", 1)  # it runs after `truncate`
        with pytest.raises(kvstore.CorruptValue):
            list(db.scan(ordered=ordered))
        db.put("after", 1)
