"""A user's program never calls ISA-L, which can slow down its threads (`formats.encoding`)."""

import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from tests.support.waiting import WAIT_S

PROGRAM = f"""
import sys
from types import SimpleNamespace

sys.modules["isal"] = SimpleNamespace(igzip=None, isal_zlib=None)  # any use fails

import kvstore

with kvstore.open("store", timeout={WAIT_S}) as db:
    values = dict(small=bytes(200), medium=bytes(20_000), large=bytes(2_000_000))
    for key, value in values.items():
        db.put(key, value)
    assert db.get_many(values) == values
    assert db.count() == len(values)
for number in (1, 2, 3):
    with kvstore.open(f"format-{{number}}", read_only=True) as db:
        assert [db.get(key) for key, _ in db.scan()]
assert list(kvstore.history("format-3", prefix=""))
"""


@pytest.mark.long
def test_stores_and_backups_are_read_without_isal(tmp_path):
    for archive in (Path(__file__).parent / "backups").iterdir():
        with tarfile.open(archive) as packed:
            packed.extractall(tmp_path)
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, check=True)
