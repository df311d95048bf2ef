"""With ``durability="os"``, writes are synced in the background, so a lost log is detected."""

import asyncio
import shutil

import pytest

import kvstore
from kvstore.storage.engine import EngineError, EngineSyncError
from kvstore.storage.group_commit import BackgroundSyncCommit
from kvstore.storage.synced_mark import synced_sizes
from tests.storage.test_group_commit import SteppedEngine, a_batch
from tests.support.waiting import WAIT_S, until, wait_for


@pytest.fixture(autouse=True)
def short_delay(monkeypatch):
    monkeypatch.setattr("kvstore.storage.group_commit.SYNC_DELAY_S", 0.001)


@pytest.fixture
def engine():
    return SteppedEngine()


@pytest.fixture
def errors():
    return []


@pytest.fixture
async def syncing(engine, errors):
    """A commit in the middle of the sync of its first write."""
    commit = BackgroundSyncCommit(engine, asyncio.get_running_loop(), errors.append)
    commit.write(a_batch(engine), lambda: None)
    await engine.began()
    yield commit
    engine.sync_may_end.release(1_000)
    await commit.close()


async def test_a_write_during_a_sync_is_acknowledged_at_once_and_synced_later(engine, syncing):
    acknowledged = asyncio.Event()
    syncing.write(a_batch(engine), acknowledged.set)
    await until(acknowledged.is_set, "the write is acknowledged")
    assert engine.synced == 0
    engine.sync_may_end.release(2)
    await until(lambda: engine.synced == 2, "both writes are synced")
    assert syncing.syncs == 0, "or the node would take acknowledged writes for durable"


@pytest.mark.virtual_time
async def test_a_slow_sync_stays_the_only_one_and_closing_waits_for_it(engine, syncing):
    syncing.write(a_batch(engine), lambda: None)
    await asyncio.sleep(0.02)
    closing = asyncio.ensure_future(syncing.close())
    await asyncio.sleep(0.02)
    assert len(engine.sync_threads) == 1
    assert not closing.done()
    engine.sync_may_end.release()
    await closing


async def test_nothing_is_acknowledged_after_a_failed_sync(engine, syncing, errors):
    engine.sync_error = EngineSyncError("Input/output error")
    engine.sync_may_end.release()
    await until(lambda: errors, "the failure is reported")
    acknowledged = asyncio.Event()
    syncing.write(a_batch(engine), acknowledged.set)
    await syncing.close()
    assert errors == [engine.sync_error]
    assert not acknowledged.is_set()


async def test_a_sync_that_could_not_begin_does_not_stop_the_store(engine, syncing, errors):
    engine.sync_error = EngineError("Too many open files")
    syncing.write(a_batch(engine), lambda: None)
    engine.sync_may_end.release()
    await engine.began()
    engine.sync_error = None
    engine.sync_may_end.release()
    await until(lambda: engine.synced == 2, "both writes are synced")
    assert errors == []


@pytest.mark.long
def test_a_killed_store_is_refused_only_if_synced_writes_are_missing(tmp_path):
    running = tmp_path / "running"
    with kvstore.open(running, durability="os", timeout=WAIT_S) as db:
        db.put("synced", "x" * 1_000)
        log = max((running / "db").glob("*.log"))
        size = log.stat().st_size
        wait_for(lambda: synced_sizes(log.parent).get(log.name, 0) >= size, "the write is synced")
        mark = (log.parent / "SYNCED").read_bytes()
        db.put("later", 1)
        killed = shutil.copytree(running, tmp_path / "killed")
    (killed / "db/SYNCED").write_bytes(mark)
    copied_log = killed / "db" / log.name
    synced = copied_log.read_bytes()[: synced_sizes(killed / "db")[log.name]]

    for damage in (lambda: copied_log.write_bytes(synced[: size - 500]), copied_log.unlink):
        damage()
        with pytest.raises(kvstore.SetupError, match="synced writes are lost"):
            kvstore.open(killed, durability="os", timeout=WAIT_S)

    copied_log.write_bytes(synced)
    with kvstore.open(killed, durability="os", timeout=WAIT_S) as db:
        assert [key for key, _ in db.scan()] == ["synced"]
