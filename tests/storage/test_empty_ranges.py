"""Scans pass the tombstones of deleted keys once, and never miss a key because of that."""

import random
from contextlib import closing

import pytest

from kvstore.storage import empty_ranges, rocksdb_scans
from kvstore.storage.engine import Table
from kvstore.storage.memory import MemoryEngine
from kvstore.storage.rocksdb import RocksEngine
from kvstore.storage.rocksdb_scans import TOMBSTONES_MAX, RocksScans

RECORDS = Table.RECORDS


def write(engine, rows):
    batch = engine.batch()
    batch.change(RECORDS, iter(rows))
    engine.write(batch)


@pytest.mark.parametrize("seed", range(6))
def test_scans_among_tombstones_agree_with_the_engine_in_memory(monkeypatch, tmp_path, seed):
    monkeypatch.setattr(rocksdb_scans, "TOMBSTONES_MAX", 1 + seed % 3)
    monkeypatch.setattr(empty_ranges, "RANGES_MAX", 3 if seed == 0 else 100)
    rng, model = random.Random(seed), MemoryEngine()
    keys = [b"%02d%s" % (number, end) for number in range(25) for end in (b"", b"\0")]
    with closing(RocksEngine(tmp_path)) as engine:
        for step in range(400):
            rows = [(rng.choice(keys), rng.choice([None] * 4 + [b"%d" % step])) for _ in range(4)]
            single = rng.choice(keys) if rng.random() < 0.1 else None
            batches = [(each, each.batch()) for each in (engine, model)]
            for _, batch in batches:
                batch.change(RECORDS, iter(rows))
                if single:
                    batch.put(RECORDS, single, b"")
            for _ in range(2):  # between the making of a batch and its write
                bounds = sorted(rng.choices(keys, k=2))
                how = {"limit": rng.choice([0, 1, 2, 99]), "size": rng.choice([None, None, 9])}
                how["reverse"] = rng.random() < 0.5
                assert engine.scan(RECORDS, *bounds, **how) == model.scan(RECORDS, *bounds, **how)
            for each, batch in batches:
                each.write(batch)
            if step % 150 == 149:
                engine.flush()


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("order", [1, -1])
def test_a_queue_or_stack_is_read_without_passing_its_history(
    monkeypatch, tmp_path, reverse, order
):
    passed = []

    def counting(find):
        def counted(engine, table, *bounds):
            key = find(engine, table, *bounds)
            low, high = (bounds[0], key or bounds[1]) if len(bounds) == 2 else (key, bounds[0])
            passed.append(sum(low <= job < high for job in deleted))
            return key

        return counted

    monkeypatch.setattr(RocksScans, "_first_key", counting(RocksScans._first_key))
    monkeypatch.setattr(RocksScans, "_last_key", counting(RocksScans._last_key))
    jobs, deleted = [b"job:%05d" % number for number in range(20 * TOMBSTONES_MAX)][::order], []
    with closing(RocksEngine(tmp_path)) as engine:

        def first():
            return engine.scan(RECORDS, b"job:", b"job;", limit=1, reverse=reverse)

        for at in range(0, len(jobs), 50):
            some = jobs[at : at + 50]
            write(engine, [(job, b"v") for job in some])
            assert first() == [((max if reverse else min)(some), b"v")]
            write(engine, [(job, None) for job in some])
            deleted += some
            assert first() == []
        assert len(jobs) // 2 <= sum(passed) <= 2 * len(jobs)
        assert len(engine.scans.empty[RECORDS].bounds) <= 4
