"""The clock of waits for the disk, and the reads of the engine that it limits."""

import asyncio
from contextlib import closing
from itertools import count
from types import SimpleNamespace

import pytest

from kvstore.node.snapshots.participant import _KeptSnapshot
from kvstore.storage import disk_waits
from kvstore.storage.engine import EngineError, Table
from kvstore.storage.rocksdb import RocksEngine
from kvstore.storage.waste import Waste


def test_only_time_off_the_cpu_with_disk_reads_counts(monkeypatch):
    thread = SimpleNamespace(now=0, cpu_s=0, blocks=0)
    monkeypatch.setattr(disk_waits, "perf_counter", lambda: thread.now)
    monkeypatch.setattr(disk_waits, "thread_time", lambda: thread.cpu_s)
    monkeypatch.setattr(disk_waits, "blocks_read", lambda: thread.blocks)
    waits = disk_waits.DiskWaits()
    thread.now += 1
    assert waits.waited_us() == 0
    thread.now += 0.005
    thread.cpu_s += 0.002
    thread.blocks += 8
    assert waits.waited_us() == 3_000
    thread.now += 1
    assert waits.waited_us() == 3_000
    thread.now += 3_600
    thread.blocks += 8
    assert waits.waited_us() == 3_000 + 1e6 * disk_waits.WAIT_S_MAX


def test_a_search_for_unused_prefixes_ends_early(tmp_path):
    prefixes = [b"%02da" % number for number in range(50)]
    with closing(RocksEngine(tmp_path)) as engine:
        batch = engine.batch()
        batch.change(Table.RECORDS, [(b"%02db" % number, b"") for number in range(50)])
        engine.write(batch)
        engine.waited_us = count(step=1_000).__next__
        assert engine.unused(Table.RECORDS, prefixes, 1) == prefixes[:4]


@pytest.mark.parametrize("is_released", [False, True])
async def test_other_requests_run_during_a_backups_page_of_changed_records(tmp_path, is_released):
    keys = [b"%02d" % number for number in range(50)]
    with closing(RocksEngine(tmp_path)) as engine:
        batch = engine.batch()
        batch.change(Table.RECORDS, [(key, key) for key in keys])
        engine.write(batch)
        kept = _KeptSnapshot(engine.cursor(Table.RECORDS), prefixes={0: b""})
        waited_us = count(step=1_000).__next__
        page = asyncio.create_task(kept.read_records([(0, key) for key in keys], waited_us))
        await asyncio.sleep(0)
        assert not page.done()
        if is_released:
            kept.cursor.close()
            with pytest.raises(EngineError):
                await page
        else:
            kept.cursor.seek(b"")  # another request uses the same cursor
            assert (await page).records == keys


def test_few_writes_wait_for_the_estimate_of_the_waste():
    sampled = []
    waste = Waste(0, sampled.append, lambda: 1_000 * len(sampled))
    waste.add([b"key"] * 1_000, [])
    assert len(sampled) < 100
