"""Two of three disks are lost: the data of the third one goes into a new cluster."""

import shutil
import signal
from pathlib import Path

import pytest

import kvstore
from kvstore.cli.local.local_cluster import LocalCluster
from tests.support.cluster_processes import command, kill, running_cluster
from tests.support.waiting import wait_for

KEYS = {f"saved:{n}": {"n": n, "raw": b"\x00\xff"} for n in range(2_000)}


@pytest.mark.long
def test_the_last_disk_is_dumped_and_loaded_into_a_new_cluster(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    saved = str(tmp_path / "saved.jsonl")
    with running_cluster(tmp_path / "old") as old:
        *lost, last = old.nodes
        disk = str(last.directory)
        with kvstore.connect(old.url, timeout=60) as db:
            db.put_many(KEYS)
            db.put("saved:page", b"<p>", content_type="text/html", ttl=3_600)
            lost[0].signal(signal.SIGKILL)
            # Reading with one node less makes each slot equal on the other two (R9).
            assert db.get_many(list(KEYS)) == KEYS
            assert db.get("saved:page") == b"<p>"
        for node in lost:
            kill(node)
            shutil.rmtree(node.directory)
        hint = "- If they are lost for good, run `kvstore accept-loss n1 n2`."
        url = f"kv://{last.address}"
        wait_for(lambda: hint in command("status", url=url).stdout, "status says what to do")
        refused = command("dump", saved, "--data-dir", disk)
        assert refused.returncode == 2
        assert "is in use by process" in refused.stderr
        kill(last)
        done = command("dump", saved, "--data-dir", disk)
        assert done.returncode == 2, done.stderr
        assert "may lack the last acknowledged writes" in done.stderr
    assert command("load", saved, url=cluster.url).returncode == 0
    with kvstore.connect(cluster.url, timeout=60) as db:
        assert db.get_many(list(KEYS)) == KEYS
        page = db.get_entry("saved:page")
        assert page is not None
        assert (page.value, page.content_type) == (b"<p>", "text/html")
        assert page.expires_at is not None
