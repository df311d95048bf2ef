"""The index of expiry times follows all writes, and is built for the stores of older releases."""

import random
import signal
import subprocess
import sys
from contextlib import closing

import pytest

from kvstore.cluster.records import encode_record, expires_at_ms
from kvstore.storage import expiry_index
from kvstore.storage.engine import EngineCorruption, Table
from kvstore.storage.keyspace import ABOVE_ALL, record_prefix
from kvstore.storage.memory import MemoryEngine
from kvstore.storage.rocksdb import RocksEngine
from kvstore.storage.tick_store import TickStore

PREFIXES = [record_prefix(slot, generation) for slot in (0, 255, 256) for generation in (0, 1)]


@pytest.fixture(params=["memory", "rocksdb"])
def engine(request, tmp_path):
    opened = MemoryEngine() if request.param == "memory" else RocksEngine(tmp_path / "db")
    with closing(opened):
        yield opened


def record(at_ms):
    return encode_record(bytes(20), b"\x01", "", at_ms)


def listed(store):
    return [(p, at_ms, key) for p in PREFIXES for at_ms, key in store.expiring(p)]


def expiring_records(store):
    records = [(p, expires_at_ms(r), key) for p in PREFIXES for key, r in store.scan(p, b"", 999)]
    return sorted(row for row in records if row[1])


def write_as_an_older_release(engine):
    batch = engine.batch()
    for prefix in PREFIXES:
        batch.change(Table.RECORDS, [(prefix + b"%d" % n, record(n % 3)) for n in range(30)])
    engine.write(batch)
    engine.sync()


@pytest.mark.parametrize("seed", range(5))
def test_the_index_follows_any_mix_of_writes_and_drops(engine, seed):
    rng, store = random.Random(seed), TickStore(engine)
    for _ in range(150):
        for _ in range(rng.randrange(12)):
            prefix, key = rng.choice(PREFIXES[:3]), b"%d" % rng.randrange(5)
            at_ms = rng.choice([None, 0, 1, 2, 1 << 40])
            change = key, None if at_ms is None else record(at_ms)
            match rng.randrange(7):
                case 0:
                    store.drop(prefix)
                case 1 | 2:
                    store.fill(prefix, [change], ())
                case _:
                    store.apply(prefix, 1, b"entry", [change])
        rows = listed(store)
        assert set(expiring_records(store)) <= set(rows)
        assert rows == sorted(rows)
        assert len({(prefix, key) for prefix, _, key in rows}) == len(rows)
        assert len(engine.scan(Table.EXPIRY, b"", ABOVE_ALL, limit=999)) == 2 * len(rows)
        assert all(store.read(prefix + key) for prefix, _, key in rows)
        if rng.random() < 0.2:
            store = TickStore(engine)


def test_renewals_and_deletes_leave_nothing_behind(engine):
    store = TickStore(engine)
    for at_ms in range(1, 50):
        store.write(PREFIXES[0] + b"k", record(at_ms))
        assert listed(store) == [(PREFIXES[0], at_ms, b"k")]
    for last in (record(0), None):
        store.write(PREFIXES[0] + b"k", last)
        store.flush()
    assert not engine.scan(Table.EXPIRY, b"", ABOVE_ALL, limit=1)


def test_a_put_without_a_time_to_live_neither_reads_nor_writes_more():
    engine = MemoryEngine()
    store = TickStore(engine)
    store.write(PREFIXES[0] + b"expires", record(1))
    store.flush()
    engine.get = engine.get_many = engine.scan = None
    store.write(PREFIXES[0] + b"stays", record(0))
    assert len(store.finish_batch()) == 1


@pytest.mark.parametrize("seed", range(5))
def test_an_older_store_is_indexed_beside_writes_and_crashes(monkeypatch, seed):
    monkeypatch.setattr(expiry_index, "BUILD_ROWS", 7)
    rng, engine = random.Random(seed), MemoryEngine()
    write_as_an_older_release(engine)
    store = TickStore(engine)
    assert not listed(store), "the start reads nothing"
    while not store.has_expiry_index:
        for _ in range(2):
            store.write(rng.choice(PREFIXES) + b"%d" % rng.randrange(30), None)
            store.write(rng.choice(PREFIXES) + b"%d" % rng.randrange(30), record(9))
            store.build_expiry_index()
        store.flush()
        if rng.random() < 0.5:
            engine.crash(keep=rng.randrange(4))
            store = TickStore(engine)
    assert listed(store) == expiring_records(store)
    assert TickStore(engine).has_expiry_index


KILLED_HALFWAY = """
import os, pathlib, signal, sys
from kvstore.storage import expiry_index, rocksdb, tick_store
expiry_index.BUILD_ROWS = 30
store = tick_store.TickStore(rocksdb.RocksEngine(pathlib.Path(sys.argv[1])))
for _ in range(4):
    store.build_expiry_index()
os.kill(os.getpid(), signal.SIGKILL)
"""


def test_the_build_goes_on_where_its_process_was_killed(tmp_path):
    with closing(RocksEngine(tmp_path)) as engine:
        write_as_an_older_release(engine)
    killed = subprocess.run([sys.executable, "-c", KILLED_HALFWAY, tmp_path], check=False)
    assert killed.returncode == -signal.SIGKILL
    with closing(RocksEngine(tmp_path)) as engine:
        store = TickStore(engine)
        assert len(listed(store)) == 60
        assert store.build_expiry_index() == {255, 256}
        store.build_expiry_index()
        assert store.has_expiry_index
        assert listed(store) == expiring_records(store)


def test_the_build_leaves_out_only_a_slot_that_is_damaged():
    class Damaged(MemoryEngine):
        def scan(self, table, begin, end, **limits):
            if table is Table.RECORDS and begin <= PREFIXES[2] < end:
                raise EngineCorruption("a bad block")
            return super().scan(table, begin, end, **limits)

    engine = Damaged()
    write_as_an_older_release(engine)
    store = TickStore(engine)
    while not store.has_expiry_index:
        store.build_expiry_index()
    assert {prefix for prefix, _, _ in listed(store)} == {*PREFIXES[:2], *PREFIXES[4:]}
