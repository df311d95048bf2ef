"""An error of the disk is never taken for a missing file."""

import ast
import errno
import os

import pytest

from kvstore.system.paths import exists, is_dir, is_file, matching
from tests.support.paths import ROOT


def test_what_is_there_and_what_is_missing(tmp_path):
    file = tmp_path / "a.log"
    file.touch()
    (tmp_path / "loop").symlink_to("loop")
    assert (exists(file), is_file(file), is_dir(file)) == (True, True, False)
    assert (exists(tmp_path), is_file(tmp_path), is_dir(tmp_path)) == (True, False, True)
    assert matching(tmp_path, "*.log") == [file]
    for missing in (tmp_path / "b", file / "b", tmp_path / "loop", tmp_path / "\0"):
        assert not any(ask(missing) for ask in (exists, is_file, is_dir))
    assert matching(tmp_path / "b", "*") == matching(file, "*") == []


@pytest.mark.parametrize("ask", [exists, is_file, is_dir, lambda path: matching(path, "*")])
def test_an_error_of_the_disk_is_raised(ask, tmp_path, monkeypatch):
    def fail(*_, **__):
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", fail)
        patch.setattr(os, "scandir", fail)
        with pytest.raises(OSError, match="Input/output"):
            ask(tmp_path)


def test_the_storage_asks_nothing_of_pathlib_that_hides_errors():
    hiding = [
        f"{file.name}:{node.lineno}"
        for file in (ROOT / "kvstore/storage").glob("*.py")
        for node in ast.walk(ast.parse(file.read_bytes()))
        if isinstance(node, ast.Attribute) and node.attr in ("exists", "is_file", "is_dir")
    ]
    assert hiding == []
