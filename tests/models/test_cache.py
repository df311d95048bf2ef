"""The cache: what stays, what goes, and disks that are read-only or lack modes and locks."""

import errno
import fcntl
import os

import pytest

from kvstore.errors import BadRequest, Unavailable
from kvstore.models import NoSuchRevision, Registry
from tests.support.model_files import Watched, content

MIB = 1 << 20


def numbers(cache):
    return sorted(int(path.name.partition("-")[0]) for path in cache.glob("m/[0-9]*"))


def publish(models, count):
    for number in range(count):
        models.publish("m", {"weights": bytes([number]) * MIB})


def refuse(number):
    def call(*_, **__):
        raise OSError(number, os.strerror(number))

    return call


def test_a_held_copy_stays(models):
    publish(models, 2)
    with models.hold("m", 1) as folder, models.hold("m", 1) as same:
        other = models.download("m", 2)
        (folder / "weights").write_bytes(b"damage")
        assert models.download("m", 1) == folder == same
        models.delete("m", 1)
        assert models.clean(limit=0) == [other]
        assert content(folder) == {"weights": bytes(MIB)}
    assert models.clean() == [folder]
    assert os.listdir(folder.parent) == []


@pytest.mark.parametrize("bound", ["limit", "disk"])
def test_a_download_makes_room_first(models, db, tmp_path, monkeypatch, bound):
    cache = tmp_path / "cache"
    if bound == "limit":
        models = Registry(db, cache=cache, cache_limit=4 * MIB)
    else:
        monkeypatch.setattr(
            "kvstore.models.cache.disk_usage", lambda _: (5 * MIB, (5 - len(numbers(cache))) * MIB)
        )
    publish(models, 7)
    models.promote("m", 1)
    models.download("m", 1)
    with models.hold("m", 2):
        for number in (3, 4):
            models.download("m", number)
        models.delete("m", 4)
        models.download("m", 5)
        assert numbers(cache) == [1, 2, 3, 5]
        models.download("m", 6)
        assert numbers(cache) == [1, 2, 5, 6]
    models.download("m", 7)
    assert numbers(cache) == [1, 5, 6, 7]


def test_what_an_interrupted_download_has_left_is_cleaned(models, tmp_path):
    publish(models, 1)
    with pytest.raises(ZeroDivisionError):
        models.download("m", 1, progress=lambda done, _: done and 1 / 0)
    assert models.clean() == []
    assert len(models.clean(limit=MIB - 1)) == 1
    assert os.listdir(tmp_path / "cache/m") == []


def test_a_cache_that_may_only_be_read(models, monkeypatch):
    publish(models, 2)
    folder, stale = models.download("m", 1), models.download("m", 2)
    models.delete("m", 2)
    os.utime(stale, (1, 1))
    for name in ("utime", "chmod", "rename", "replace", "unlink", "rmdir"):
        monkeypatch.setattr(os, name, refuse(errno.EROFS))
    with models.hold("m", 1) as held:
        assert held == folder
    assert models.clean(limit=0) == []


@pytest.mark.parametrize("chmod", [refuse(errno.EPERM), lambda *_, **__: None])
def test_a_disk_without_modes_and_locks(models, tmp_path, monkeypatch, chmod):
    (tmp_path / "run.sh").write_bytes(b"true")
    (tmp_path / "run.sh").chmod(0o755)
    models.publish("m", tmp_path / "run.sh")
    (tmp_path / "copy").mkdir()
    monkeypatch.setattr(os, "chmod", chmod)
    monkeypatch.setattr(fcntl, "flock", refuse(errno.ENOLCK))
    assert content(models.download("m", 1, to=tmp_path / "copy")) == {"run.sh": b"true"}
    models.hold("m", 1).close()
    assert len(models.clean(limit=0)) == 1


def test_a_complete_copy_is_used_without_the_store(models, db, tmp_path):
    def fail(*_):
        raise Unavailable("no node answers")

    for data in (b"1", b"2", b"3"):
        models.publish("m", {"a": data, "b": data})
    first, second = models.download("m", 1), models.download("m", 2)
    os.utime(first, (1, 1))
    models.download("m", 3, file="a")
    alone = Registry(Watched(db, fail), cache=tmp_path / "cache")
    assert alone.download("m", offline=True) == second
    assert alone.download("m", "1", file="b", offline=True) == first / "b"
    (first / "a").write_bytes(b"x")
    for number in (1, 3):
        with pytest.raises(NoSuchRevision, match=f"no complete copy of revision {number} of m"):
            alone.download("m", number, offline=True)
    with pytest.raises(BadRequest, match="give its number"):
        alone.download("m", "canary", offline=True)


@pytest.mark.parametrize("name", ["1000-a1b2c3d4", "runs/1000-a1b2c3d4/lora"])
def test_the_folder_of_a_model_is_not_taken_for_a_copy(models, name):
    models.publish(name, {"weights": b"1"})
    with models.hold(name, 1) as folder:
        assert models.clean(limit=0) == []
    assert models.download(name, 1, offline=True) == folder
    assert models.clean(limit=0) == [folder]


def test_no_copy_goes_for_a_download_that_does_not_fit_anyway(models, tmp_path, monkeypatch):
    publish(models, 1)
    models.download("m", 1)
    models.publish("m", {"weights": bytes(2 * MIB)})
    for module in ("cache", "folders"):
        monkeypatch.setattr(f"kvstore.models.{module}.disk_usage", lambda _: (99 * MIB, 0))
    with pytest.raises(OSError, match="no room"):
        models.download("m", 2)
    assert numbers(tmp_path / "cache") == [1]
