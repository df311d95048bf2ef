"""Copies of models on a machine: whole, exactly one revision, and shared by many processes."""

import asyncio
import os
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

import pytest

import kvstore
from kvstore.errors import BadRequest, CorruptValue
from kvstore.models import AsyncRegistry, Registry, folders
from kvstore.system.files import ignores_case
from tests.support.model_files import content
from tests.support.waiting import until

if TYPE_CHECKING:
    pass

LARGE = os.urandom(9_000_000)


def test_two_downloads_into_one_folder_at_the_same_time_leave_it_whole(models, db, tmp_path):
    models.publish("m", {"weights": LARGE, "config.json": b"{}"})
    folder, start = tmp_path / "served", threading.Barrier(4)

    def download(number):
        start.wait()
        return Registry(db, cache=tmp_path / f"cache{number}").download("m", 1, to=folder)

    with ThreadPoolExecutor(4) as threads:
        assert set(threads.map(download, range(4))) == {folder}
    assert content(folder) == {"weights": LARGE, "config.json": b"{}"}


async def test_a_download_waits_for_another_and_can_be_cancelled(tmp_path, monkeypatch):
    folder = tmp_path / "served"
    other = folders.Folder(folder)
    assert other.lock.try_acquire()
    attempts = []
    try_acquire = folders.LockFile.try_acquire

    def counted(lock):
        attempts.append(lock)
        return try_acquire(lock)

    monkeypatch.setattr(folders.LockFile, "try_acquire", counted)
    async with kvstore.open_async(":memory:") as db:
        models = AsyncRegistry(db, cache=tmp_path / "cache")
        await models.publish("m", {"a": b"1"})
        with other.lock:
            cancelled, waiting = (
                asyncio.create_task(models.download("m", 1, to=folder)) for _ in range(2)
            )
            await until(lambda: len(set(attempts)) == 2, "both downloads try the lock")
            cancelled.cancel()
            with pytest.raises(asyncio.CancelledError):
                await cancelled
            assert not folder.exists()
            other.remove_lock()
        assert content(await waiting) == {"a": b"1"}
    assert not any(lock.is_held for lock in attempts)


@pytest.mark.long
def test_a_folder_has_exactly_one_revision_at_any_moment(models, tmp_path):
    """A name always leads to a whole revision, the old one or the new one."""
    revisions = [{f"{n}-{name}": bytes([n]) for name in "abcdefgh"} for n in range(2)]
    for files in revisions:
        models.publish("m", {**files, "weights": LARGE})
    folder = models.download("m", 1, to=tmp_path / "served")
    seen, ended = set(), threading.Event()

    def watch():
        while not ended.is_set():
            before, names = folder.stat().st_ino, frozenset(os.listdir(folder))
            if folder.stat().st_ino == before:
                seen.add(names)

    thread = threading.Thread(target=watch)
    thread.start()
    for number in (2, 1) * 10:
        models.download("m", number, to=folder)
    ended.set()
    thread.join()
    assert seen <= {frozenset({*files, "weights"}) for files in revisions}
    assert content(folder) == {**revisions[0], "weights": LARGE}


def test_files_of_the_user_stay_and_those_of_old_revisions_go(models, tmp_path):
    models.publish("m", {"a": b"1", "old/x": b"1", "b": b"1"})
    models.publish("m", {"a": b"2", "old": b"2"})
    folder = tmp_path / "served"
    (folder / "notes").mkdir(parents=True)
    (folder / "notes" / "today").write_text("mine")
    for number in (1, 2, 1, 2):
        models.download("m", number, to=folder)
    assert content(folder) == {"a": b"2", "old": b"2", "notes/today": b"mine"}
    (folder / "old").unlink()
    (folder / "old").mkdir()
    (folder / "old" / "mine").write_text("mine")
    with pytest.raises(BadRequest, match="old is a folder with other files"):
        models.download("m", 2, to=folder)
    models.publish("m", {"a": b"3"})
    models.download("m", 3, to=folder)
    assert content(folder) == {"a": b"3", "old/mine": b"mine", "notes/today": b"mine"}


def test_a_folder_that_an_earlier_release_filled_becomes_exact(models, tmp_path):
    models.publish("m", {"a": b"1", "b": b"1"})
    models.publish("m", {"a": b"2"})
    folder = tmp_path / "served"
    folder.mkdir()
    for name in ("a", "b", "b.partial"):
        (folder / name).write_bytes(b"1")
    models.download("m", 2, to=folder)
    assert content(folder) == {"a": b"2"}


def test_a_program_may_download_into_the_folder_where_it_runs(models, tmp_path, monkeypatch):
    models.publish("m", {"a": b"1"})
    models.publish("m", {"b": b"2"})
    monkeypatch.chdir(tmp_path)
    here = tmp_path.stat().st_ino
    for number, name in ((1, "a"), (2, "b")):
        models.download("m", number, to=".")
        assert name in os.listdir()
    assert "a" not in os.listdir()
    assert tmp_path.stat().st_ino == here


def test_a_link_to_a_folder_and_the_rights_of_the_folder_stay(models, tmp_path):
    models.publish("m", {"a": b"1"})
    models.publish("m", {"a": b"2"})
    real, link = tmp_path / "real", tmp_path / "link"
    real.mkdir(mode=0o750)
    link.symlink_to(real)
    for number in (1, 2):
        assert models.download("m", number, to=link) == link
    assert link.is_symlink()
    assert content(real) == {"a": b"2"}
    assert real.stat().st_mode & 0o777 == 0o750


def test_file_systems_that_cannot_exchange_folders(models, tmp_path, monkeypatch):
    def refuse(one, other):
        raise OSError(folders.errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(folders, "_exchange", refuse)
    models.publish("m", {"a": b"1"})
    models.publish("m", {"b": b"2"})
    for number in (1, 2):
        models.download("m", number, to=tmp_path / "served")
    assert content(tmp_path / "served") == {"b": b"2"}
    assert sorted(os.listdir(tmp_path)) == [".served.ringkv", "served"]


def test_a_folder_that_cannot_be_replaced_is_changed_in_place(models, tmp_path, monkeypatch):
    """As a mount point: the folder stays the same one."""
    folder = tmp_path / "served"
    folder.mkdir()
    monkeypatch.setattr(folders, "_is_mounted", lambda path: path == folder)
    models.publish("m", {"a": b"1", "deep/b": b"1"})
    models.publish("m", {"a": b"2"})
    place = folder.stat().st_ino
    for number in (1, 2):
        models.download("m", number, to=folder)
    assert content(folder).keys() == {"a", ".ringkv"}
    assert (folder / "a").read_bytes() == b"2"
    assert not (folder / "deep").exists()
    assert folder.stat().st_ino == place
    assert os.listdir(tmp_path) == ["served"]


def test_a_disk_without_room_is_refused_at_the_beginning(models, tmp_path, monkeypatch):
    models.publish("m", {"a": b"1"})
    models.publish("m", {"weights": LARGE})
    folder = models.download("m", 1, to=tmp_path / "served")
    usage = folders.shutil.disk_usage(tmp_path)._replace(free=1_000_000)
    monkeypatch.setattr(folders.shutil, "disk_usage", lambda _: usage)
    with pytest.raises(OSError, match="no room for 9,000,000 bytes"):
        models.download("m", 2, to=folder)
    assert content(folder) == {"a": b"1"}
    with pytest.raises(NotADirectoryError):
        models.download("m", 1, to=folder / "a")


def test_a_complete_folder_is_used_where_nothing_can_be_written(models, tmp_path, monkeypatch):
    """A container's image has the model, and its file system is read-only."""
    models.publish("m", {"a": b"1"})
    folder = models.download("m", 1, to=tmp_path / "served")

    def refuse(*_, **__):
        raise OSError(folders.errno.EROFS, "Read-only file system")

    for name in ("begin", "finish"):
        monkeypatch.setattr(folders.Folder, name, refuse)
    monkeypatch.setattr(folders.LockFile, "try_acquire", refuse)
    assert models.download("m", 1, to=folder) == folder


def test_programs_stay_programs(models, tmp_path):
    script = tmp_path / "out" / "run.sh"
    script.parent.mkdir()
    script.write_text("#!/bin/sh\necho works\n")
    script.chmod(0o755)
    (tmp_path / "out" / "data").touch()
    models.publish("m", tmp_path / "out")
    folder = models.download("m", 1)
    assert subprocess.run([folder / "run.sh"], capture_output=True, check=True).stdout == b"works\n"
    assert not os.access(folder / "data", os.X_OK)


def test_progress_ends_with_all_bytes(models):
    stored, copied = [], []
    files = {"weights": LARGE, "small": b"1"}
    models.publish("m", files, progress=lambda *now: stored.append(now))
    models.download("m", 1, progress=lambda *now: copied.append(now))
    total = len(LARGE) + 1
    for seen in (stored, copied):
        assert seen == sorted(seen)
        assert (seen[0], seen[-1]) == ((0, total), (total, total))
        assert len(seen) >= 4


@pytest.mark.long
def test_one_file_comes_alone_and_leaves_the_others(models, tmp_path):
    models.publish("m", {"weights": LARGE, "deep/config": b"1", "old": b"1"})
    models.publish("m", {"weights": LARGE, "deep/config": b"22"})
    progress = []
    file = models.download(
        "m", 2, file="deep/config", progress=lambda done, size: progress.append((done, size))
    )
    assert file.read_bytes() == b"22"
    assert progress[-1] == (2, 2)
    folder = models.download("m", 2)
    assert file == folder / "deep/config"
    assert content(folder) == {"weights": LARGE, "deep/config": b"22"}
    models.download("m", 2, file="weights")
    assert content(folder) == {"weights": LARGE, "deep/config": b"22"}

    served = models.download("m", 1, to=tmp_path / "served")
    (served / "mine").write_bytes(b"stays")
    assert models.download("m", 2, to=served, file="deep/config") == served / "deep/config"
    kept = {"weights": LARGE, "deep/config": b"22", "mine": b"stays"}
    assert content(served) == {**kept, "old": b"1"}
    models.download("m", 2, to=served)
    assert content(served) == kept
    with pytest.raises(FileNotFoundError, match="revision 2 of m: 'old'"):
        models.download("m", 2, to=tmp_path / "new", file="old")
    assert not (tmp_path / "new").exists()


def test_copies_of_removed_revisions_go(models, db, tmp_path):
    old = [models.download("m", models.publish("m", {"f": b"1"}).number) for _ in range(2)]
    other = Registry(db, cache=tmp_path / "cache").publish("team/other", {"f": b"1"})
    kept = models.download("team/other", other.number)
    models.publish("m", {"f": b"3"}, keep=1)
    newest = models.download("m", 3)
    assert all(copy.exists() for copy in old), "a program may still read them"
    before = time.time() - 4_000
    os.utime(old[0], (before, before))
    models.download("m", 3)
    assert [copy.exists() for copy in old] == [False, True]
    assert models.clean() == [old[1]]
    assert models.clean() == []
    assert newest.exists()
    assert sorted(path.name for path in newest.parent.iterdir()) == [
        f".{newest.name}.ringkv",
        newest.name,
    ]
    os.utime(newest, (before, before))
    assert models.clean(limit=1) == [newest]
    assert kept.exists()
    assert models.clean(limit=0) == [kept]


def test_copies_of_another_cluster_stay(models, tmp_path):
    models.publish("m", {"f": b"1"})
    copy = models.download("m", 1)
    with kvstore.open(tmp_path / "other", durability="os", timeout=60) as client:
        others = Registry(client, cache=tmp_path / "cache")
        others.publish("m", {"f": b"1"})
        assert others.clean() == []
    assert copy.exists()


@pytest.mark.parametrize("name", ["..", "../../m", ".", "a/../b"])
def test_no_model_is_copied_outside_the_cache(models, db, tmp_path, name):
    with pytest.raises(BadRequest, match="no path of a folder"):
        models.publish(name, {"f": b"1"})
    models.publish("m", {"f": b"1"})
    db.put(f"model:{{{name}}}", db.get("model:{m}"))  # an earlier release took such names
    assert name in models.names()
    models.promote(name, 1)
    folder = models.download(name)
    assert (tmp_path / "cache").resolve() in folder.resolve().parents
    assert (folder / "f").read_bytes() == b"1"
    models.delete_model(name)
    assert name not in models.names()


def test_damaged_records_cannot_lead_outside_the_cache(models, db):
    revision = models.publish("m", {"f": b"1"})
    index = db.get("model:{m}")
    index["revisions"][0]["files_id"] = "../../../x"
    db.put("model:{m}", index)
    with pytest.raises(CorruptValue, match="record of the model 'm'"):
        models.download("m", 1)
    index["revisions"][0]["files_id"] = revision.files_id
    db.put("model:{m}", index)
    files = f"model-files:{{{revision.files_id}}}"
    db.put(files, [{**db.get(files)[0], "name": "../f"}])
    with pytest.raises(CorruptValue, match="no path within a folder"):
        models.download("m", 1)


def test_files_that_would_be_one_on_this_disk_are_refused(models, tmp_path, monkeypatch):
    """On macOS and Windows, one of them would replace the other without a word."""
    revision = models.publish("digits", {"A.txt": b"1", "a.txt": b"2"})
    assert not ignores_case(tmp_path)
    monkeypatch.setattr(folders, "ignores_case", lambda _: True)
    with pytest.raises(BadRequest, match=r"'A.txt' and 'a.txt' would be one file on this disk"):
        models.download("digits", revision.number)


def test_a_file_and_a_folder_that_would_be_one_on_this_disk_are_refused(models, monkeypatch):
    models.publish("m", {"LICENSE": b"1", "license/other": b"2"})
    models.publish("m", {"Docs/a": b"1", "docs/b": b"2"})
    monkeypatch.setattr(folders, "ignores_case", lambda _: True)
    with pytest.raises(BadRequest, match="'license' and 'LICENSE' would be one file"):
        models.download("m", 1)
    assert len(content(models.download("m", 2))) == 2
