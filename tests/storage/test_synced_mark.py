"""A log that lost synced data is recognised, wherever it was cut and whichever bit has changed.

The logs are those of a killed writer. There are two of them, because a table was flushed in
between.
"""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.storage.engine import EngineCorruption, Table
from kvstore.storage.rocksdb import RocksEngine
from kvstore.storage.store_check import check_store
from kvstore.storage.synced_mark import MARK_NAME

BATCHES = 300
WRITER = f"""
import sys
from pathlib import Path
from kvstore.storage.engine import Table
from kvstore.storage.rocksdb import RocksEngine
engine = RocksEngine(Path(sys.argv[1]), cache_bytes=8 << 20)
for number in range({BATCHES}):
    batch = engine.batch()
    batch.put(Table.RECORDS, b"%06d" % number, b"." * 500)
    batch.put(Table.LOG, b"%06d" % number, b"x")
    engine.write(batch)
    if number == 150:
        engine._tables[0].flush()
    engine.sync()
engine.sync_and_mark()
print("done", flush=True)
sys.stdin.read()
"""


@pytest.fixture(scope="module")
def killed_store(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A store with two logs, in which every batch was synced."""
    path = tmp_path_factory.mktemp("killed_store") / "db"
    command = [sys.executable, "-c", WRITER, str(path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        assert writer.stdout is not None
        assert writer.stdout.readline() == b"done\n"
        os.kill(writer.pid, signal.SIGKILL)
    assert len(logs(path)) == 2
    return path


def logs(path: Path) -> list[Path]:
    return sorted(path.glob("*.log"))


def heads(log: Path) -> list[int]:
    """Return the positions of a log's records."""
    content, at, found = log.read_bytes(), 0, []
    while at + 7 <= len(content):
        if at % 32_768 > 32_768 - 7:
            at += 32_768 - at % 32_768
            continue
        found.append(at)
        at += 7 + int.from_bytes(content[at + 4 : at + 6], "little")
    return found


def flip(log: Path, at: int, bits: int) -> None:
    with log.open("r+b") as file:
        file.seek(at)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ bits]))


def open_and_count(path: Path) -> list[int] | None:
    """Return the number of rows in each table, or None if the store is refused."""
    try:
        engine = RocksEngine(path, cache_bytes=8 << 20)
    except EngineCorruption:
        return None
    rows = [len(engine.scan(table, b"", b"z", limit=1_000)) for table in (Table.RECORDS, Table.LOG)]
    engine.close()
    return rows


def copy_store(killed_store: Path, to: Path) -> Path:
    shutil.copytree(killed_store, to)
    return to


def test_complete_logs_are_accepted(killed_store: Path, tmp_path: Path) -> None:
    path = copy_store(killed_store, tmp_path / "db")
    assert check_store(path) == {}
    assert open_and_count(path) == [BATCHES, BATCHES]
    assert open_and_count(path) == [BATCHES, BATCHES], "and after a clean end"


@pytest.mark.parametrize("which", [0, 1])
@pytest.mark.parametrize("share", [0.0, 0.5, 0.99])
def test_a_log_cut_short_is_refused(
    killed_store: Path, tmp_path: Path, which: int, share: float
) -> None:
    path = copy_store(killed_store, tmp_path / "db")
    log = logs(path)[which]
    os.truncate(log, int(log.stat().st_size * share))
    with pytest.raises(EngineCorruption, match=r"synced writes are lost.*move the directory away"):
        RocksEngine(path)


@pytest.mark.parametrize("which", [0, 1])
@pytest.mark.long
def test_a_flipped_bit_in_a_record_header_is_refused(
    killed_store: Path, tmp_path: Path, which: int
) -> None:
    """RocksDB takes a record that is longer than its file for an unfinished one."""
    at = heads(logs(killed_store)[which])
    for number, head in enumerate([*at[::9], *at[-12:]]):
        for byte, bits in ((4, 0x40), (5, 0x40), (6, 0x04), (6, 0x01)):
            path = copy_store(killed_store, tmp_path / f"{number}.{byte}")
            flip(logs(path)[which], head + byte, bits)
            assert open_and_count(path) is None, f"record at {head}, byte {byte}"
            shutil.rmtree(path)


def test_a_torn_end_that_was_never_synced_is_accepted(killed_store: Path, tmp_path: Path) -> None:
    path = copy_store(killed_store, tmp_path / "db")
    log = logs(path)[1]
    with log.open("ab") as file:
        file.write(log.read_bytes()[:40])
    assert open_and_count(path) == [BATCHES, BATCHES]


@pytest.mark.parametrize("content", [b"", b"00000000 000004.log:9999999\n", b"\xff\xfe", b"x"])
def test_a_torn_or_missing_synced_mark_is_ignored(
    killed_store: Path, tmp_path: Path, content: bytes
) -> None:
    path = copy_store(killed_store, tmp_path / "db")
    (path / MARK_NAME).write_bytes(content)
    assert open_and_count(path) == [BATCHES, BATCHES]
    (path / MARK_NAME).unlink()
    assert open_and_count(path) == [BATCHES, BATCHES]


def copy_without_mark(killed_store: Path, to: Path) -> Path:
    """Copy the store as after a power cut that lost the mark and the last batches."""
    path = copy_store(killed_store, to)
    (path / MARK_NAME).unlink()
    return path


@pytest.mark.parametrize("page", [pytest.param(512, marks=pytest.mark.long), 4_096])
def test_a_log_that_ends_in_zeros_after_a_power_cut_opens_up_to_there(
    killed_store: Path, tmp_path: Path, page: int
) -> None:
    """A file system may know the new size of a file before its data is written."""
    content = logs(killed_store)[1].read_bytes()
    found = []
    for number, begin in enumerate(range(0, len(content), 7 * page)):
        path = copy_without_mark(killed_store, tmp_path / str(number))
        log = logs(path)[1]
        log.write_bytes(content[:begin].ljust(len(content), b"\0"))
        rows = open_and_count(path)
        assert rows is not None, f"zeros from {begin} on"
        assert rows[0] == rows[1], "no batch is applied in part"
        found.append(rows[0])
        assert open_and_count(path) == rows, "and again"
    assert found == sorted(found)
    assert found[0] < found[-1] < BATCHES


def test_zeros_in_an_older_log_drop_the_newer_one(killed_store: Path, tmp_path: Path) -> None:
    path = copy_without_mark(killed_store, tmp_path / "db")
    older, newer = logs(path)
    content = older.read_bytes()
    older.write_bytes(content[: len(content) // 2].ljust(len(content), b"\0"))
    kept = check_store(path)
    assert kept[newer.name] == 0
    assert 0 < kept[older.name] <= len(content) // 2
    assert kept[older.name] in heads(older)


def test_zeros_that_replace_synced_data_are_refused(killed_store: Path, tmp_path: Path) -> None:
    path = copy_store(killed_store, tmp_path / "db")
    log = logs(path)[1]
    content = log.read_bytes()
    log.write_bytes(content[:-700].ljust(len(content), b"\0"))
    assert open_and_count(path) is None


def test_zeros_before_other_data_are_refused(killed_store: Path, tmp_path: Path) -> None:
    path = copy_without_mark(killed_store, tmp_path / "db")
    log = logs(path)[1]
    content = log.read_bytes()
    half = len(content) // 2
    log.write_bytes(content[:half] + bytes(4_096) + content[half + 4_096 :])
    assert open_and_count(path) is None
