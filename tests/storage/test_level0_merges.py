"""Level 0 is merged once seeks have paid for it."""

import os
from contextlib import closing

import pytest

from kvstore.storage import compaction, rocksdb_scans
from kvstore.storage.disk_space import MIB
from kvstore.storage.engine import Table
from kvstore.storage.keyspace import ABOVE_ALL
from kvstore.storage.rocksdb import OpenMode, RocksEngine
from kvstore.storage.table_files import levels, list_files
from tests.support.waiting import wait_for

FILES = 4
SEEKS_TO_PAY = 100
"""With `FILES` files, this many seeks cost a little more than a merge."""


@pytest.fixture(autouse=True)
def few_seeks_pay(monkeypatch):
    monkeypatch.setattr(rocksdb_scans, "SEEKS_PER_REPORT", 1)
    monkeypatch.setattr(compaction, "_SEEK_BYTES", 1)
    monkeypatch.setattr(compaction, "_MERGE_OVERHEAD_BYTES", FILES * SEEKS_TO_PAY - 1)


@pytest.fixture
def engine(tmp_path):
    with closing(RocksEngine(tmp_path)) as engine:
        for number in range(FILES):
            add_file(engine, b"key %d" % number)  # these files do not overlap
        yield engine


def add_file(engine, key, value=b"value"):
    batch = engine.batch()
    batch.put(Table.RECORDS, key, value)
    engine.write(batch)
    engine._db.flush(True)


def seek(engine, times, table=Table.RECORDS):
    """Seek, report that, and return the number of files in level 0 once a merge has ended."""
    try_scan = engine.short_scans(table, reverse=False)
    for _ in range(times):
        try_scan(b"key", b"kez", 1, MIB)
    del try_scan
    engine.short_scans(table, reverse=False)
    wait_for(lambda: not engine._compactor._has_thread(), "the merge ends")
    return levels(engine._db)[0].files


def test_level_0_is_merged_once_seeks_have_paid_for_it(engine):
    rows = engine.scan(Table.RECORDS, b"", ABOVE_ALL, limit=100)
    assert seek(engine, SEEKS_TO_PAY - 1) == FILES
    assert seek(engine, 1) == 0
    assert engine.scan(Table.RECORDS, b"", ABOVE_ALL, limit=100) == rows


def test_a_merge_writes_no_file_of_options(engine, tmp_path):
    """`rocksdict` would hold the GIL during its fsyncs."""
    before = set(tmp_path.glob("OPTIONS*"))
    assert seek(engine, SEEKS_TO_PAY) == 0
    assert set(tmp_path.glob("OPTIONS*")) == before


def test_each_merge_has_to_be_paid_for(engine):
    assert seek(engine, 10 * SEEKS_TO_PAY) == 0
    add_file(engine, b"new")
    assert seek(engine, FILES * SEEKS_TO_PAY - 1) == 1
    assert seek(engine, 1) == 0


def test_seeks_in_files_that_rocksdb_has_merged_pay_for_nothing(engine):
    assert seek(engine, SEEKS_TO_PAY - 1) == FILES
    engine._db.compact_range(None, None)
    add_file(engine, b"new")
    assert seek(engine, SEEKS_TO_PAY) == 1


def test_a_larger_next_level_takes_more_seeks(engine):
    add_file(engine, b"large", os.urandom(2 * MIB))
    engine._db.compact_range(None, None)
    add_file(engine, b"new")
    assert seek(engine, 2 * FILES * SEEKS_TO_PAY) == 1


def test_a_merge_leaves_the_deeper_levels_alone(engine):
    engine._db.compact_range(None, None)
    deepest = list_files(engine._db)
    engine._db.set_options({"disable_auto_compactions": "true"})
    engine._db.set_options({"max_bytes_for_level_base": str(deepest[0].size_bytes - 1)})
    add_file(engine, b"key 1")
    assert seek(engine, FILES * SEEKS_TO_PAY) == 0
    newer, *older = list_files(engine._db)
    assert (newer.first, newer.last) == (b"key 1", b"key 1")
    assert older == deepest


def test_seeks_in_other_tables_do_not_count(engine):
    assert seek(engine, SEEKS_TO_PAY, Table.EXPIRY) == FILES


def test_a_nearly_full_disk_gets_no_merge(engine):
    engine.limit_waste(MIB)
    assert seek(engine, SEEKS_TO_PAY) == FILES
    engine.limit_waste(None)
    assert seek(engine, 1) == 0


def test_a_store_that_is_open_for_reading_gets_no_merge(engine, tmp_path):
    engine.close()
    with closing(RocksEngine(tmp_path, access=OpenMode.READ)) as reader:
        assert seek(reader, SEEKS_TO_PAY) == FILES
        assert reader._failed_write is None


def test_a_store_that_has_met_a_bad_block_is_not_merged(engine):
    engine.translated(Exception("Corruption: block checksum mismatch in 000012.sst"))
    assert seek(engine, 10 * SEEKS_TO_PAY) == FILES
