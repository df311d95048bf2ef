"""Which errors end a node's process, and which do not."""

import asyncio
import gc
import os
import signal
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from kvstore.cluster.records import RecordError, record_version, unpack_ballot, unpack_version
from kvstore.errors import SetupError
from kvstore.server import process
from kvstore.server.process import (
    BROKEN_INVARIANT_STATUS,
    LOST_DISK_STATUS,
    _disk_lost,
    _uncaught,
    run_node,
)
from kvstore.server.settings import NodeSettings, load_settings
from kvstore.server.supervisor import link
from kvstore.storage.datadir import DataDir, DataDirError
from kvstore.storage.engine import EngineError, EngineSyncError, TableDamage
from tests.support.http_harness import serving
from tests.support.node_harness import running


@pytest.fixture
def whole_process() -> Iterator[None]:
    """Undo what `run_node` changes for the whole process."""
    signals = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    interval_s, threshold = sys.getswitchinterval(), gc.get_threshold()
    umask = os.umask(0o022)
    yield
    os.umask(umask)
    for number, handler in signals.items():
        signal.signal(number, handler)
    sys.setswitchinterval(interval_s)
    gc.set_threshold(*threshold)


@pytest.fixture
def status_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Callable[[Callable[[], None]], Any]:
    """Run a callback on a loop with the node's exception handler, and return the exit status."""
    statuses: list[int] = []
    monkeypatch.setattr(os, "_exit", statuses.append)

    async def act(callback: Callable[[], None]) -> int | None:
        loop = asyncio.get_running_loop()
        with DataDir.open(tmp_path / "node") as directory:
            loop.set_exception_handler(partial(_uncaught, directory, asyncio.Event()))
            loop.call_soon(callback)
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        assert len(statuses) <= 1
        return statuses[0] if statuses else None

    return act


def fail(error: Exception) -> None:
    raise error


async def test_a_broken_invariant_ends_the_node(status_after: Callable[..., Any]) -> None:
    broken = AssertionError("sequence")
    assert await status_after(partial(fail, broken)) == BROKEN_INVARIANT_STATUS


async def test_any_exception_from_the_core_is_treated_as_a_broken_invariant(
    status_after: Callable[..., Any],
) -> None:
    """A KeyError in the middle of a step leaves the state just as inconsistent."""
    unknown: Any = {}
    failing = partial(unpack_ballot, unknown)
    assert await status_after(failing) == BROKEN_INVARIANT_STATUS


class Failing:
    """Stands for a table of the core on a failing disk."""

    def __init__(self, error: EngineError) -> None:
        self._error = error

    def __getitem__(self, _: object) -> None:
        raise self._error


async def test_a_full_disk_ends_the_node_and_keeps_its_data_directory(
    status_after: Callable[..., Any], tmp_path: Path
) -> None:
    full: Any = Failing(EngineError("no space left on device"))
    assert await status_after(partial(record_version, full)) == LOST_DISK_STATUS
    DataDir.open(tmp_path / "node").close()  # synced data is not lost


async def test_a_failed_sync_that_a_write_reports_first_loses_the_disk(
    status_after: Callable[..., Any], tmp_path: Path
) -> None:
    """The write of the next tick may fail before the thread with the sync reports the error."""
    failed: Any = Failing(EngineSyncError("While fdatasync: EIO"))
    assert await status_after(partial(record_version, failed)) == LOST_DISK_STATUS
    with pytest.raises(DataDirError, match="counts as lost"):
        DataDir.open(tmp_path / "node")


async def test_an_ordinary_error_without_a_waiter_does_not_end_the_process(
    status_after: Callable[..., Any],
) -> None:
    def refuse() -> None:
        future = asyncio.get_running_loop().create_future()
        try:
            unpack_version(b"")
        except RecordError as error:
            future.set_exception(error)

    def forget() -> None:
        refuse()
        gc.collect()

    assert await status_after(forget) is None


async def test_a_broken_invariant_after_a_sync_does_not_count_as_a_lost_disk(
    status_after: Callable[..., Any], tmp_path: Path
) -> None:
    with DataDir.open(tmp_path) as directory:
        met = partial(_disk_lost, directory, AssertionError("sequence"))
        assert await status_after(met) == BROKEN_INVARIANT_STATUS


@pytest.mark.parametrize("is_stopping", [False, True])
def test_a_damaged_table_restarts_a_node_unless_it_is_stopping(is_stopping, tmp_path, monkeypatch):
    steps, stop = [], asyncio.Event()
    monkeypatch.setattr(os, "execve", lambda *_: steps.append("restart"))
    monkeypatch.setattr(os, "_exit", steps.append)
    if is_stopping:
        stop.set()
    with DataDir.open(tmp_path) as directory:
        _disk_lost(directory, TableDamage("block checksum mismatch"), stop=stop)
    assert steps[0] == (LOST_DISK_STATUS if is_stopping else "restart")


async def test_any_other_error_is_logged_and_the_node_goes_on(
    status_after: Callable[..., Any], caplog: pytest.LogCaptureFixture
) -> None:
    assert await status_after(partial(fail, ValueError("odd"))) is None
    assert "odd" in caplog.text


@pytest.mark.usefixtures("whole_process")
@pytest.mark.parametrize(
    ("error", "status"),
    [(EngineError("no such device"), None), (EngineSyncError("EIO"), LOST_DISK_STATUS)],
)
def test_a_disk_that_fails_at_the_start_is_reported(
    error: EngineError, status: int | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def serve(*_: object) -> int:
        raise error

    statuses: list[int] = []
    monkeypatch.setattr(process, "_serve", serve)
    monkeypatch.setattr(os, "_exit", statuses.append)
    settings = NodeSettings(
        name="n1",
        http_host="",
        advertised_address="",
        advertised_http_address="",
        data_dir=tmp_path,
    )
    with pytest.raises((SetupError, EngineSyncError), match=str(error)):
        run_node(settings)
    assert statuses == [status] * (status is not None)
    if status is not None:
        with pytest.raises(SetupError, match="lost"):
            DataDir.open(tmp_path)


@pytest.mark.usefixtures("whole_process")
@pytest.mark.parametrize(
    "flags",
    [
        {"advertised_address": "kv1.example:7401"},
        {"advertised_address": "kv1.example:7401", "founders": "kv1.example:7401"},
        {"advertised_address": "localhost:7401", "host": "0.0.0.0", "insecure": True},
    ],
)
def test_a_reachable_node_with_an_empty_disk_does_not_found_a_cluster_alone(tmp_path, flags):
    settings = load_settings({**flags, "data_dir": str(tmp_path)}, {}, None)
    with pytest.raises(SetupError, match=r"which cluster .*replace NODE .*kvstore init --data-dir"):
        run_node(settings)
    assert not (tmp_path / "db").exists()


def test_a_node_that_may_open_few_files_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    warnings: list[dict[str, Any]] = []
    monkeypatch.setattr(process.log, "warning", lambda _, **facts: warnings.append(facts))
    for files, clients in ((65_536, 32_256), (256, 32)):
        monkeypatch.setattr(process, "raise_open_files", lambda files=files: files)
        assert process.connections_max() == clients
    (facts,) = warnings
    assert facts["clients"] == 32
    assert "ulimit" in facts["fix"]


@pytest.mark.virtual_time
async def test_heartbeats_go_on_during_the_stop_delay(tmp_path, monkeypatch):
    lines = []
    monkeypatch.setenv(link.SUPERVISED_VARIABLE, "1")
    monkeypatch.setattr(link, "_write", lines.append)
    settings = load_settings({"stop_delay_s": 5}, {}, None)
    stop = asyncio.Event()
    stop.set()
    async with running() as real, serving(view=real.node) as http:
        with DataDir.open(tmp_path) as directory:
            await process._serve_until_stopped(real.node, http.app, settings, directory, stop)
    assert len(lines) >= settings.stop_delay_s / link.HEARTBEAT_S
