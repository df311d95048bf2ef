"""A closed store opens without its logs, which `.gitignore` and `.dockerignore` often leave out."""

import os
from contextlib import closing

import pytest

from kvstore.storage.engine import Table
from kvstore.storage.rocksdb import RocksEngine


def put(engine, table, rows):
    batch = engine.batch()
    for key, value in rows.items():
        batch.put(table, key, value)
    engine.write(batch)


@pytest.mark.parametrize("cancels_compactions", [False, True])
def test_a_store_that_is_closed_during_a_flush_needs_no_log(
    tmp_path, monkeypatch, cancels_compactions
):
    with closing(RocksEngine(tmp_path)) as engine:
        if cancels_compactions:
            monkeypatch.setattr(engine._compactor, "stop", lambda cancel: cancel())
        put(engine, Table.LOG, {b"%d" % number: os.urandom(100) for number in range(20_000)})
        engine._tables[Table.LOG].flush(False)
        for table in (Table.RECORDS, Table.META):
            put(engine, table, {b"last": b"write"})
    for log in tmp_path.glob("*.log"):
        log.unlink()
    with closing(RocksEngine(tmp_path)) as again:
        assert again.get(Table.RECORDS, b"last") == b"write"
