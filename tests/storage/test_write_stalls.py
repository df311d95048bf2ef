"""The backlog passes 1 before RocksDB delays a write (`kvstore.storage.disk_backlog`)."""

import re
from contextlib import closing

import pytest

from kvstore.storage import rocksdb
from kvstore.storage.disk_space import MIB
from kvstore.storage.engine import Table
from kvstore.storage.rocksdb import RocksEngine
from kvstore.storage.rocksdb_options import BACKLOG_LIMITS

GIB = 1_024 * MIB

ROCKSDB_LIMITS = {
    "max_write_buffer_number": "rocksdb.num-immutable-mem-table",
    "level0_slowdown_writes_trigger": "rocksdb.num-files-at-level0",
    "level0_stop_writes_trigger": "rocksdb.num-files-at-level0",
    "soft_pending_compaction_bytes_limit": "rocksdb.estimate-pending-compaction-bytes",
    "hard_pending_compaction_bytes_limit": "rocksdb.estimate-pending-compaction-bytes",
}
"""Each option at which RocksDB delays or stops writes, and the property that it limits."""


def options_in_use(path, name):
    """Return the value of an option for each table."""
    text = max(path.glob("OPTIONS-*")).read_text()
    return [int(value) for value in re.findall(rf"^ *{name}=(\d+)$", text, re.MULTILINE)]


@pytest.mark.parametrize("cache_bytes", [16 * MIB, 4 * GIB])
def test_rocksdb_allows_much_more_than_the_node(tmp_path, cache_bytes):
    with closing(RocksEngine(tmp_path, cache_bytes=cache_bytes)) as engine:
        for option, name in ROCKSDB_LIMITS.items():
            values = options_in_use(tmp_path, option)
            assert len(values) == len(Table)
            assert min(values) >= 1.5 * BACKLOG_LIMITS[name], option
            assert engine._db.property_value(name) == "0", "RocksDB knows the property"


def test_small_buffers_are_more_numerous(tmp_path, monkeypatch):
    """A node fills many of them between two measurements of its backlog."""
    monkeypatch.setattr(rocksdb, "disk_usage", lambda _: (200 * MIB, 200 * MIB))
    with closing(RocksEngine(tmp_path)):
        counts = options_in_use(tmp_path, "max_write_buffer_number")
        sizes = options_in_use(tmp_path, "write_buffer_size")
    assert min(count * size for count, size in zip(counts, sizes, strict=True)) > 100 * MIB


@pytest.mark.parametrize("name", sorted({*ROCKSDB_LIMITS.values()}))
def test_each_limit_of_each_table_counts_however_large_the_cache_is(tmp_path, monkeypatch, name):
    with closing(RocksEngine(tmp_path, cache_bytes=4 * GIB)) as engine:
        for table in Table:
            figures = {(table, name): str(BACKLOG_LIMITS[name])}
            monkeypatch.setattr(engine, "_property", lambda *key, of=figures: of.get(key, "0"))
            assert engine.backlog() == 1


def test_a_node_that_refuses_writes_starts_no_flush(tmp_path):
    """RocksDB would let the call wait, or raise an error."""
    with closing(RocksEngine(tmp_path)) as engine:
        batch = engine.batch()
        batch.put(Table.RECORDS, b"key", b"value")
        engine.write(batch)
        for backlog, unflushed_rows in [(1.1, 1), (1, 0)]:
            engine.backlog = lambda backlog=backlog: backlog
            engine.flush()
            rows = engine._int_property(Table.RECORDS, "rocksdb.num-entries-active-mem-table")
            assert rows == unflushed_rows
