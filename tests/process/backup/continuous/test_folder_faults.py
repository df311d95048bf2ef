"""A continuous backup whose files are deleted by another program, or whose disk is full."""

import asyncio
import os
from contextlib import suppress

import pytest

from kvstore.backup.continuous import schedule
from kvstore.backup.folders.names import MARKER
from tests.support.cluster_processes import command_here
from tests.support.disks import small_disk
from tests.support.points import content_at, content_of, history_of, taking_rounds
from tests.support.waiting import until

pytestmark = pytest.mark.long


@pytest.fixture
def rounds(node_url, node_db, tmp_path, monkeypatch):
    """A base, and a delta with a large value. Each round checks the files."""
    monkeypatch.setattr(schedule, "FILE_CHECK_S_MAX", 0)
    node_db.put("a", 1)
    with taking_rounds(node_url, tmp_path, keep_s=0.001) as found:
        found.take()
        node_db.put("large", bytes(1_100_000))
        found.take()
        yield found


def losses(rounds):
    return [line for line in rounds.said if "was deleted" in line]


@pytest.mark.parametrize("pattern", ["pieces/*", "indexes/*", "values/*", "changes/*", "*.backup"])
def test_an_idle_backup_replaces_deleted_files(rounds, node_db, tmp_path, pattern):
    for path in tmp_path.glob(pattern):
        path.unlink()
    rounds.take()
    rounds.take()
    assert len(losses(rounds)) == 1
    assert content_at(tmp_path) == content_of(node_db)
    assert (tmp_path / MARKER).exists()


def test_pruned_files_and_a_renamed_base_are_no_loss(rounds, node_db, tmp_path, monkeypatch):
    monkeypatch.setattr(schedule, "is_base_due", lambda *_: True)
    for number in range(3):
        node_db.put("large", number)
        rounds.take()
    assert rounds.folder.names("values/") == set()
    (tmp_path / max(history_of(tmp_path).backups)).rename(tmp_path / "kept.backup")
    rounds.take()
    assert losses(rounds) == []


def test_a_failed_check_stops_no_points(rounds, node_db, tmp_path, monkeypatch):
    def fail(_):
        raise PermissionError

    monkeypatch.setattr(rounds.folder, "first_missing", fail)
    node_db.put("a", 2)
    rounds.take()
    assert "could not be checked" in rounds.said[-1]
    assert content_at(tmp_path)["a"] == 2


def test_files_are_checked_between_rare_rounds(rounds, tmp_path, monkeypatch):
    def delete_and_pause(*_):
        for path in tmp_path.glob("values/*"):
            path.unlink()
        return schedule.DAY_S

    async def run_until_noticed():
        running = asyncio.create_task(rounds.writer.run())
        await until(lambda: losses(rounds), "the loss is noticed")
        rounds.writer.stop()
        await running

    monkeypatch.setattr(schedule, "pause_s", delete_and_pause)
    rounds.run(run_until_noticed())


def test_a_full_disk_is_pruned(node_url, node_db, tmp_path, monkeypatch):
    monkeypatch.setattr(schedule, "is_base_due", lambda *_: True)
    disk = tmp_path / "disk"
    with small_disk(disk, 2 << 20) as is_mounted:
        if not is_mounted:
            pytest.skip("needs the right to mount a file system")
        with taking_rounds(node_url, disk) as rounds:
            for _ in range(4):
                node_db.put("a", os.urandom(50_000))
                rounds.take()
        with suppress(OSError):
            (disk / "ballast").write_bytes(bytes(2 << 20))
        node_db.put("a", "newest")
        with taking_rounds(node_url, disk, keep_s=0.001) as rounds:
            rounds.take()
        assert content_at(disk) == {"a": "newest"}
        assert command_here("backup", "--check", str(disk)).returncode == 0
