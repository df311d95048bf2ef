"""A callback means that the write is durable. Callbacks run in order, on the loop, never after an
error."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from kvstore.storage.engine import Batch, EngineError, Table
from kvstore.storage.group_commit import Commit, GroupCommit, ImmediateCommit
from kvstore.storage.memory import MemoryEngine
from kvstore.storage.rocksdb import RocksEngine
from kvstore.storage.synced_mark import synced_sizes
from tests.support.waiting import WAIT_S, until


class SteppedEngine(MemoryEngine):
    """Each sync waits for the test, and covers the writes from before its beginning."""

    def __init__(self) -> None:
        super().__init__()
        self.sync_began = threading.Semaphore(0)
        self.sync_may_end = threading.Semaphore(0)
        self.sync_error: Exception | None = None
        self.write_error: EngineError | None = None
        self.sync_threads: set[int] = set()

    def sync(self) -> None:
        self.sync_threads.add(threading.get_ident())
        covered = self.written
        self.sync_began.release()
        assert self.sync_may_end.acquire(timeout=WAIT_S)
        if self.sync_error is not None:
            raise self.sync_error
        self.sync_through(covered)

    def sync_and_mark(self) -> None:
        if self.synced < self.written:
            self.sync()

    def write(self, batch: Batch) -> None:
        if self.write_error is not None:
            raise self.write_error
        super().write(batch)

    async def began(self) -> None:
        assert await asyncio.to_thread(self.sync_began.acquire, timeout=WAIT_S)


class Journal:
    """Records the events on the loop in order."""

    def __init__(self, engine: MemoryEngine) -> None:
        self.engine = engine
        self.events: list[object] = []
        self.errors: list[Exception] = []
        self.thread = threading.get_ident()

    def done(self, name: object) -> Callable[[], None]:
        needed = self.engine.written + 1  # made just before the write

        def call() -> None:
            assert threading.get_ident() == self.thread
            assert self.engine.synced >= needed, "called before its write was durable"
            self.events.append(name)

        return call

    def on_error(self, exc: Exception) -> None:
        assert threading.get_ident() == self.thread
        self.errors.append(exc)


def a_batch(engine: MemoryEngine | RocksEngine) -> Batch:
    batch = engine.batch()
    batch.put(Table.META, b"k", b"v")
    return batch


@pytest.fixture
async def engine() -> SteppedEngine:
    return SteppedEngine()


@pytest.fixture
async def journal(engine: SteppedEngine) -> Journal:
    return Journal(engine)


@pytest.fixture
async def commit(engine: SteppedEngine, journal: Journal) -> AsyncIterator[GroupCommit]:
    group = GroupCommit(engine, asyncio.get_running_loop(), journal.on_error)
    yield group
    engine.sync_may_end.release(1_000)
    await group.close()


async def test_a_callback_waits_for_its_sync(
    engine: SteppedEngine, journal: Journal, commit: GroupCommit
) -> None:
    commit.write(a_batch(engine), journal.done("a"))
    assert engine.get(Table.META, b"k") == b"v", "visible at once"
    await engine.began()
    await asyncio.sleep(0.01)
    assert journal.events == []
    engine.sync_may_end.release()
    await until(lambda: journal.events, "the callbacks are called")
    assert journal.events == ["a"]
    assert journal.thread not in engine.sync_threads
    assert (commit.batches, commit.syncs) == (1, 1)
    assert commit.sync_seconds_total >= 0.009


async def test_the_recent_sync_time_is_that_of_the_last_or_the_running_sync(
    engine: SteppedEngine, journal: Journal, commit: GroupCommit, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = 0
    monkeypatch.setattr("kvstore.storage.group_commit.perf_counter", lambda: now_s)
    monkeypatch.setattr("kvstore.storage.group_commit.MARK_DELAY_S", WAIT_S)
    for sync_s, while_running_s in ((7, 7), (1, 7), (3, 3)):
        journal.events.clear()
        commit.write(a_batch(engine), journal.done("a"))
        await engine.began()
        now_s += sync_s
        assert commit.recent_sync_s() == while_running_s
        engine.sync_may_end.release()
        await until(lambda: journal.events, "the callback is called")
        now_s += 100
        assert commit.recent_sync_s() == sync_s


async def test_only_a_sync_of_little_data_measures_the_latency(
    engine, journal, commit, monkeypatch
):
    now_s = 0
    monkeypatch.setattr("kvstore.storage.group_commit.perf_counter", lambda: now_s)
    monkeypatch.setattr("kvstore.storage.group_commit.MARK_DELAY_S", WAIT_S)
    for size_bytes, sync_s, latency_s in ((100, 1, 1), (1_000_000, 9, 1), (100, 2, 2)):
        journal.events.clear()
        engine.written_bytes += size_bytes
        commit.write(a_batch(engine), journal.done("a"))
        await engine.began()
        now_s += sync_s
        engine.sync_may_end.release()
        await until(lambda: journal.events, "the callback is called")
        assert commit.latency_s == latency_s


async def test_writes_during_a_sync_form_the_next_group_in_order(
    engine: SteppedEngine, journal: Journal, commit: GroupCommit
) -> None:
    commit.write(a_batch(engine), journal.done(0))
    await engine.began()
    for number in range(1, 6):
        commit.write(a_batch(engine), journal.done(number))
    engine.sync_may_end.release()
    await engine.began()
    await until(lambda: journal.events, "the callbacks are called")
    assert journal.events == [0], "the sync that was running does not cover them"
    commit.write(a_batch(engine), journal.done(6))
    engine.sync_may_end.release()
    await until(lambda: len(journal.events) > 1, "the callbacks are called")
    assert journal.events == [0, 1, 2, 3, 4, 5]
    engine.sync_may_end.release()
    await until(lambda: len(journal.events) == 7, "the callbacks are called")
    assert commit.syncs == 3


async def test_callbacks_may_write(
    engine: SteppedEngine, journal: Journal, commit: GroupCommit
) -> None:
    engine.sync_may_end.release(2)
    commit.write(
        a_batch(engine), lambda: commit.write(a_batch(engine), journal.done("from a callback"))
    )
    await until(lambda: journal.events, "the callbacks are called")


async def test_close_waits_for_the_last_group(engine: SteppedEngine, journal: Journal) -> None:
    threads_before = set(threading.enumerate())
    commit = GroupCommit(engine, asyncio.get_running_loop(), journal.on_error)
    (thread,) = (t for t in set(threading.enumerate()) - threads_before if t.name == "group-commit")
    commit.write(a_batch(engine), journal.done("a"))
    await engine.began()
    commit.write(a_batch(engine), journal.done("b"))
    closing = asyncio.ensure_future(commit.close())
    await asyncio.sleep(0.01)
    assert not closing.done()
    engine.sync_may_end.release(2)
    await closing
    assert journal.events == ["a", "b"]
    await commit.close()
    with pytest.raises(AssertionError):
        commit.write(a_batch(engine), journal.done("late"))
    assert not thread.is_alive()


async def test_after_a_failed_sync_no_callback_ever_runs(
    engine: SteppedEngine, journal: Journal, commit: GroupCommit
) -> None:
    engine.sync_may_end.release()
    commit.write(a_batch(engine), journal.done("a"))
    await until(lambda: journal.events, "the callbacks are called")
    await engine.began()
    failure = EngineError("the disk is gone")
    commit.write(a_batch(engine), journal.done("b"))
    await engine.began()
    commit.write(a_batch(engine), journal.done("c"))
    engine.sync_error = failure
    engine.sync_may_end.release()
    await until(lambda: journal.errors, "the callbacks are called")
    engine.sync_error = None
    engine.sync_may_end.release(10)
    written = engine.written
    commit.write(a_batch(engine), journal.done("d"))
    await commit.close()
    assert journal.events == ["a"]
    assert journal.errors == [failure]
    assert engine.written == written, "nothing is written after an error either"


async def test_after_a_failed_write_no_callback_ever_runs(
    engine: SteppedEngine, journal: Journal, commit: GroupCommit
) -> None:
    commit.write(a_batch(engine), journal.done("in flight"))
    await engine.began()
    engine.write_error = EngineError("no space")
    commit.write(a_batch(engine), journal.done("failed"))
    assert not journal.errors, "not from within the write"
    engine.sync_may_end.release(10)
    engine.write_error = None
    commit.write(a_batch(engine), journal.done("later"))
    await commit.close()
    assert journal.events == []
    assert [str(exc) for exc in journal.errors] == ["no space"]


async def test_no_callback_runs_after_one_has_raised(
    engine: SteppedEngine, journal: Journal, commit: GroupCommit
) -> None:
    def broken() -> None:
        raise AssertionError("an invariant is gone")

    commit.write(a_batch(engine), journal.done("a"))
    await engine.began()
    commit.write(a_batch(engine), broken)
    commit.write(a_batch(engine), journal.done("c"))
    engine.sync_may_end.release(10)
    await commit.close()
    assert journal.events == ["a"]
    assert [str(exc) for exc in journal.errors] == ["an invariant is gone"]


@pytest.mark.parametrize("kind", ["group", "os", "memory"])
async def test_many_writers(kind: str, tmp_path: Path) -> None:
    """Every callback runs once and in order, however writes and syncs interleave."""
    loop = asyncio.get_running_loop()
    engine = MemoryEngine() if kind == "memory" else RocksEngine(tmp_path / "db")
    errors: list[Exception] = []
    commit: Commit = (
        GroupCommit(engine, loop, errors.append)
        if kind == "group"
        else ImmediateCommit(engine, loop, errors.append, synced=kind == "memory")
    )
    events: list[int] = []
    for number in range(500):
        commit.write(a_batch(engine), lambda n=number: events.append(n))  # type: ignore[misc]
        assert number not in events, "never from within the write"
        if number % 7 == 0:
            await asyncio.sleep(0)
        if number % 50 == 0:
            await asyncio.sleep(0.002)
    await commit.close()
    assert events == list(range(500))
    assert not errors
    assert commit.batches == 500
    assert commit.syncs == {"group": commit.syncs, "os": 0, "memory": 500}[kind]
    assert commit.syncs < 500 or kind == "memory"
    engine.close()


async def test_immediate_commit_reports_errors_and_stops(
    engine: SteppedEngine, journal: Journal
) -> None:
    commit = ImmediateCommit(engine, asyncio.get_running_loop(), journal.on_error, synced=False)
    ran: list[str] = []
    commit.write(a_batch(engine), lambda: ran.append("a"))
    await asyncio.sleep(0)
    engine.write_error = EngineError("no space")
    commit.write(a_batch(engine), lambda: ran.append("b"))
    engine.write_error = None
    commit.write(a_batch(engine), lambda: ran.append("c"))
    await commit.close()
    assert ran == ["a"]
    assert [str(exc) for exc in journal.errors] == ["no space"]


async def test_immediate_commit_syncs_where_asked(engine: SteppedEngine, journal: Journal) -> None:
    engine.sync_may_end.release(10)
    commit = ImmediateCommit(engine, asyncio.get_running_loop(), journal.on_error, synced=True)
    commit.write(a_batch(engine), journal.done("a"))
    await commit.close()
    engine.crash()
    assert engine.get(Table.META, b"k") == b"v"
    assert journal.events == ["a"]


async def test_the_store_notes_soon_what_is_durable(journal: Journal, tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path / "db", cache_bytes=8 << 20)
    commit = GroupCommit(engine, asyncio.get_running_loop(), journal.on_error)
    noted: dict[str, int] = {}
    for _ in range(2):
        commit.write(a_batch(engine), lambda: None)
        before = noted
        await until(lambda: synced_sizes(tmp_path / "db") != before, "it is noted")  # noqa: B023
        noted = synced_sizes(tmp_path / "db")
        assert noted == {log.name: log.stat().st_size for log in (tmp_path / "db").glob("*.log")}
    await commit.close()
    engine.close()
