"""The reads of an embedded transaction need no request, and usually no second read."""

import gc
import threading

import kvstore
from tests.support.waiting import WAIT_S


def total(tx):
    return tx.get("a") + tx.get("b") + tx.get("c")


def test_a_transaction_reads_each_unchanged_key_once(tmp_path, monkeypatch):
    with kvstore.open(tmp_path, timeout=WAIT_S) as db:
        db.put_many({"a": 1, "b": 2, "c": 3})
        db.transact(total)
        read = db._core.read_committed
        keys = []

        def recording(ops):
            keys.extend(op.key for op in ops)
            return read(ops)

        monkeypatch.setattr(db._core, "read_committed", recording)
        monkeypatch.setattr(db._driver.transport, "exchange", None)
        assert db.transact(total) == 6
        assert keys == [b"a", b"b", b"c"]


def test_a_dropped_store_closes_without_the_cycle_collector(tmp_path):
    gc.disable()
    try:
        db = kvstore.open(tmp_path, timeout=WAIT_S)
        db.put_many({"a": 1, "b": 2, "c": 3})
        db.transact(lambda tx: tx.put("sum", total(tx)))
        assert len(list(db.scan(ordered=True))) == 4
        is_idle = threading.Event()  # until then, the last call refers to the store
        db._driver.transport.thread.call_soon(is_idle.set)
        assert is_idle.wait(WAIT_S)
        del db
        kvstore.open(tmp_path).close()
    finally:
        gc.enable()


def test_get_many_of_thousands_of_keys_needs_no_request(monkeypatch):
    values = {f"key{number}": number for number in range(0, 2_500, 100)}
    with kvstore.open(":memory:", timeout=WAIT_S) as db:
        db.put_many(values)
        monkeypatch.setattr(db._driver.transport, "exchange", None)
        assert db.get_many(f"key{number}" for number in range(2_500)) == values
