"""Folders for backups: what happens to files, and to a second backup at the same time."""

import errno
import os

import pytest

from kvstore.backup.folders.local import LocalFolder
from kvstore.backup.folders.opening import open_folder
from kvstore.errors import BadRequest, SetupError


def failing():
    yield b"begun"
    raise OSError(28, "No space left on device")


def test_a_file_appears_as_a_whole_or_not_at_all(tmp_path):
    folder = LocalFolder(tmp_path)
    with pytest.raises(OSError, match="No space"):
        folder.write("values/a", failing())
    assert [*(tmp_path / "values").iterdir()] == []
    folder.write("values/a", [b"some", b"thing"])
    assert folder.names("values/") == {"values/a"}
    assert folder.read("values/a") == b"something"
    assert not (tmp_path / "values").stat().st_mode & 0o077  # others cannot read it


def test_a_file_that_is_not_durable_never_gets_its_name(tmp_path, monkeypatch):
    """A disk may take a file, and report only at a sync that it has lost it."""

    def lost(file):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    folder = LocalFolder(tmp_path)
    monkeypatch.setattr(os, "fsync", lost)
    with pytest.raises(OSError, match="Input/output error"):
        folder.write("slots/a", [b"something"])
    assert folder.names("slots/") == set()


def test_one_backup_at_a_time_writes_to_a_folder(tmp_path):
    killed = tmp_path / "pieces" / f"{64 * 'a'}.0123abcd.part"
    killed.parent.mkdir()
    killed.write_bytes(b"begun")
    with LocalFolder(tmp_path).locked():
        assert not killed.exists()
        with (
            pytest.raises(SetupError, match="another backup"),
            LocalFolder(tmp_path).locked(),
        ):
            pass
    with LocalFolder(tmp_path).locked():
        pass


def test_a_folder_stays_the_same_when_its_symlink_is_switched(tmp_path):
    link = tmp_path / "current"
    link.symlink_to("first")
    folder = LocalFolder(link)
    link.unlink()
    link.symlink_to("second")
    folder.write("values/a", [b"content"])
    assert (tmp_path / "first/values/a").exists()


def test_a_file_or_nothing_is_no_folder(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(BadRequest, match="is a file"):
        open_folder(str(tmp_path / "file"))
    with pytest.raises(BadRequest, match="empty name"):
        open_folder("")
    with (
        pytest.raises(SetupError, match="cannot be written"),
        LocalFolder(tmp_path / "file" / "below").locked(),
    ):
        pass
