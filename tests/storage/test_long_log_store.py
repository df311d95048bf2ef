"""A directory with a long key log opens with all of that log."""

import tarfile
from itertools import islice

import kvstore
from tests.storage.test_formats import STORES


def test_a_watch_resumes_from_the_beginning_of_a_stored_long_log(tmp_path):
    with tarfile.open(STORES / "long-log.tar.xz") as archive:
        archive.extractall(tmp_path)
    token = (tmp_path / "token").read_text()
    with kvstore.open(tmp_path / "long-log", timeout=60) as db:
        assert dict(db.scan()) == {f"{{t}}{number}": number for number in range(1, 400)}
        with db.watch("{t}", resume=token) as watch:
            kinds = [event.type for event in islice(watch, 401)]
    assert kinds == ["superseded", *["put"] * 399, "delete"]
