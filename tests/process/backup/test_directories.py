"""`backup`, `restore` and `status` on the directory of an embedded store."""

import json
import random

import pytest

import kvstore
from tests.support.cluster_processes import command_here
from tests.support.owners import end_owner, kill_owner
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.long

DATA = {"color": "red", "large": random.Random(1).randbytes(3 << 20)}


def run(url, *arguments):
    done = command_here(*map(str, arguments), url=url)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture
def url(tmp_path):
    """The address of a store that no program has open."""
    with kvstore.open(tmp_path / "store", timeout=WAIT_S) as db:
        for key, value in DATA.items():
            db.put(key, value)
    yield f"kv+file://{tmp_path}/store"
    end_owner(tmp_path / "store")


def test_backups_go_from_a_directory_to_a_cluster_and_back(url, node_url, node_db, tmp_path):
    report = json.loads(run(url, "status", "--wait", "-o", "json"))
    assert (report["slot_count"], report["backup_ms"], report["advice"]) == (64, 0, [])
    run(url, "backup", tmp_path / "a")
    assert "last backup: " in run(url, "status")
    run(node_url, "restore", tmp_path / "a")
    assert {key: node_db.get(key) for key in DATA} == DATA
    node_db.put("color", "blue")
    node_db.delete("large")
    run(node_url, "backup", tmp_path / "b")
    run(url, "restore", tmp_path / "b", "--exact", "--yes")
    with kvstore.connect(url) as db:
        assert dict(db.scan()) == {"color": "blue"}


def test_a_backup_survives_the_death_of_the_owner(url, tmp_path, monkeypatch):
    def kill_once(*_):
        if not kills:
            kills.append(kill_owner(tmp_path / "store"))

    kills = []
    monkeypatch.setattr("kvstore.cli.backups.backup.Bar.advance", kill_once)
    run(url, "backup", tmp_path / "a")
    assert kills
    with kvstore.open(tmp_path / "a", read_only=True) as backup:
        assert {key: backup.get(key) for key in DATA} == DATA
