"""A value that was appended to is whole over HTTP, in backups, and after the death of a node."""

import os
import urllib.request

import pytest

import kvstore
from tests.support.appends import append
from tests.support.cluster_processes import command_here, kill
from tests.support.waiting import WAIT_S

OLD = os.urandom(1_500_000)


@pytest.mark.long
def test_all_readers_get_what_was_appended(fresh, tmp_path):
    with kvstore.connect(fresh.url, timeout=60) as db:
        db.put("log", OLD)
        whole = OLD
        for added in (b"", b"one", b"two", OLD, b"three"):
            append(db, "log", added)
            whole += added
            assert command_here("backup", str(tmp_path), url=fresh.url).returncode == 0
            with kvstore.open(tmp_path, read_only=True) as backup:
                assert backup.get("log") == whole
        url = f"http://127.0.0.1:{fresh.nodes[0].http_port}/v1/kv/log"
        with urllib.request.urlopen(url, timeout=WAIT_S) as answer:
            assert answer.read() == whole
        db.delete("log")
        restored = command_here("restore", str(tmp_path), "--keep-existing", url=fresh.url)
        assert restored.returncode == 0
        for number in range(20):
            if number == 10:
                kill(fresh.nodes[1])
            append(db, "log", b"line")
        assert db.get("log") == whole + b"line" * 20
