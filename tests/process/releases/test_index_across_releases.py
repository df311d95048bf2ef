"""Earlier releases know nothing of the ordered index, and write beside it."""

from __future__ import annotations

import json
import pickle
import subprocess
import sys

import pytest

import kvstore
from kvstore.node import indexer
from scripts.common.cluster import running
from scripts.common.earlier_release import RELEASE_0_6, RELEASE_0_11, running_from
from tests.support.cluster_processes import command_here, kill, make_cluster
from tests.support.indexed_stores import (
    Truth,
    eager,
    indexed_cluster,
    indexed_keys,
    wait_for_state,
    wait_until_ready,
)
from tests.support.owners import end_owner
from tests.support.releases import source_of
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.long

WRITER = """
import json, os, sys, kvstore
new, deleted = json.load(sys.stdin)
db = kvstore.open(sys.argv[1], timeout=100)
db.put_many(new)
db.delete_many(deleted)
db.close() if sys.argv[2] == "close" else os._exit(0)
"""


@pytest.mark.parametrize("release", [RELEASE_0_11, RELEASE_0_6])
def test_an_earlier_node_writes_between_two_starts(tmp_path, release):
    earlier = running_from(source_of(release, tmp_path / "source"))
    truth = Truth()
    with (
        indexed_cluster(tmp_path / "data", 1) as cluster,
        kvstore.connect(cluster.url, timeout=WAIT_S) as db,
    ):
        (node,) = cluster.nodes
        truth.change(db)
        for end in (node.stop, lambda: kill(node)):
            for prefix in (earlier, []):
                end()
                node.prefix = prefix
                cluster.start_node(node)
                cluster.wait_ready(WAIT_S)
                truth.check(db)
                truth.change(db, 100)
            wait_for_state("ready", node)
            truth.check(db)
    assert indexed_keys(node.directory) >= truth.keys()


@pytest.mark.parametrize("release", [RELEASE_0_11, RELEASE_0_6])
def test_an_earlier_program_writes_between_two_runs(tmp_path, release, monkeypatch):
    python = [*running_from(source_of(release, tmp_path / "source")), sys.executable]
    path = tmp_path / "store"
    truth = Truth()
    with monkeypatch.context() as patch:
        patch.setattr(indexer, "PAGES_TO_START", 0)
        with kvstore.open(path, timeout=WAIT_S) as db:
            truth.change(db)
            wait_until_ready(db)
    for end in ("close", "crash"):
        change = json.dumps(truth.next_change(100))
        subprocess.run([*python, "-c", WRITER, path, end], input=change, text=True, check=True)
        with kvstore.open(path, timeout=WAIT_S) as db:
            truth.check(db)
            wait_until_ready(db)
            truth.check(db)
        assert indexed_keys(path) >= truth.keys()


def test_status_works_in_a_cluster_with_release_0_11(tmp_path):
    earlier = running_from(source_of(RELEASE_0_11, tmp_path / "source"))
    cluster = make_cluster(tmp_path / "data", 2, ["--slot-count", "64"])
    old, new = cluster.nodes
    old.prefix = earlier
    new.prefix = eager()
    with running(cluster):
        wait_for_state("ready", new)
        old_command = [*earlier, sys.executable, "-m", "kvstore", "members", "--from", new.name]
        subprocess.run([*old_command, "--url", cluster.url], check=True)
        assert command_here("status", url=cluster.url).stdout.count(" alive ") == 2
        for node, states in ((old, ["", ""]), (new, ["", "ready"])):  # 0.11 drops the field
            done = command_here("members", "--from", node.name, "-o", "json", url=cluster.url)
            assert [row["figures"]["ordered_index"] for row in json.loads(done.stdout)] == states


@pytest.mark.skipif(sys.platform == "win32", reason="it has no owner processes")
def test_release_0_11_uses_a_pickled_client_of_a_store_without_the_index(tmp_path):
    python = [*running_from(source_of(RELEASE_0_11, tmp_path / "source")), sys.executable]
    program = "import pickle, sys; pickle.load(sys.stdin.buffer).put('key', 1)"
    with kvstore.open(tmp_path / "store", shared=True, ordered_index=False, timeout=WAIT_S) as db:
        subprocess.run([*python, "-c", program], input=pickle.dumps(db), check=True)
        assert db.get("key") == 1
    end_owner(tmp_path / "store")
