"""What the commands that save and recover data say and do in a cluster that uses transactions."""

import json
import signal
import threading
from contextlib import contextmanager, suppress
from itertools import combinations

import pytest

import kvstore
from kvstore.backup import nodes
from kvstore.backup.catalog import read_backup
from kvstore.backup.folders.local import LocalFolder
from kvstore.backup.folders.protocol import backup_names
from kvstore.backup.restoring import Restoring
from kvstore.errors import DiskFull, KVError
from tests.support.cluster_processes import command_here, kill, leads, running_cluster
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

IN_PART = "only a part of a transaction"
KEYS = [f"key:{number}" for number in range(40)]
SMALL = ["--slot-count", "16"]


def write_all(url, value=1):
    with kvstore.connect(url) as db:
        db.batch(dict.fromkeys(KEYS, value))


def test_a_dump_and_an_incomplete_restore_warn(tmp_path, monkeypatch):
    def run(*arguments, status=0):
        done = command_here(*arguments, url=cluster.url)
        assert done.returncode == status, done.stderr
        return done.stderr

    def warnings(folder):
        """Return whether a dump, a whole, an interrupted and a damaged restore warn."""
        said = [run("dump", "-")]
        run("backup", str(folder))
        said.append(run("restore", str(folder), "--keep-existing"))
        with monkeypatch.context() as patch:
            patch.setattr(Restoring, "_store_small", disk_is_full)
            said.append(run("restore", str(folder), "--keep-existing", status=3))
        min((folder / "indexes").iterdir()).unlink()
        said.append(run("restore", str(folder), "--keep-existing", status=2))
        return [IN_PART in text for text in said]

    def disk_is_full(*_):
        raise DiskFull("the disk is full")

    with running_cluster(tmp_path / "nodes", 1, SMALL) as cluster:
        write_all(cluster.url)
        assert warnings(tmp_path / "backup") == [True, False, True, True]


def test_without_a_quorum_backup_and_accept_loss_warn(tmp_path, monkeypatch):
    """The last node leads all slots, so no slot is missing from its backup."""
    monkeypatch.setattr(nodes, "LEADER_WAIT_S", 0.0)
    folder = tmp_path / "backups"

    def run(*arguments):
        return command_here(*arguments, url=cluster.url)

    with running_cluster(tmp_path / "nodes", 3, SMALL) as cluster:
        n1, n2, n3 = cluster.nodes
        write_all(cluster.url)
        assert run("backup", str(folder)).returncode == 0
        whole = read_backup(LocalFolder(folder)).name
        assert run("rebalance", "--zone", "n1=near", "--primary-zone", "near").returncode == 0
        wait_for(lambda: leads(n1).get("n1", 0) >= 16, "n1 leads all slots")
        write_all(cluster.url)
        kill(n2)
        kill(n3)
        done = run("backup", "--keep", "1", str(folder))
        assert done.returncode == 3, done.stderr
        assert IN_PART in done.stdout
        assert "this backup is partial" in done.stderr
        assert backup_names(LocalFolder(folder)) == [whole]
        wait_for(lambda: run("accept-loss", "n2", "n3", "--plan").returncode == 0, "both are down")
        accepted = run("accept-loss", "n2", "n3", "--yes")
        assert "A transaction across slots may be left partly applied" in accepted.stdout
        name = done.stdout.split()[0]
        assert IN_PART in run("restore", str(folder), "--name", name, "--keep-existing").stderr
        assert run("restore", str(folder), "--name", name, "--exact", "--yes").returncode == 2
        write_all(cluster.url)  # no key has stayed locked


@contextmanager
def writing_groups(url, groups):
    """Give all keys of each group a rising number; yield the numbers that were acknowledged."""
    stop, acknowledged = threading.Event(), dict.fromkeys(groups, 0)

    def write(group):
        with kvstore.connect(url, timeout=1) as db:  # it soon gives up on dead nodes
            while not stop.is_set():
                with suppress(KVError):
                    db.batch({f"{group}:{key}": acknowledged[group] + 1 for key in KEYS[:8]})
                    acknowledged[group] += 1

    threads = [threading.Thread(target=write, args=(group,)) for group in groups]
    for thread in threads:
        thread.start()
    try:
        yield acknowledged
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def test_any_two_disks_of_killed_nodes_have_whole_transactions(tmp_path):
    """The nodes are killed with transactions in all phases."""
    groups = range(12)
    with running_cluster(tmp_path, 3, SMALL) as cluster:
        with writing_groups(cluster.url, groups) as acknowledged:
            wait_for(lambda: min(acknowledged.values()) > 2, "all groups are being written")
            for node in cluster.nodes:
                node.signal(signal.SIGKILL)
        for node in cluster.nodes:
            kill(node)
    for pair in combinations(cluster.nodes, 2):
        done = command_here("dump", "-", *(f"--data-dir={node.directory}" for node in pair))
        assert (done.returncode, done.stderr) == (0, "")
        saved = {row["key"]: row["value"] for row in map(json.loads, done.stdout.splitlines())}
        for group in groups:
            (number,) = {saved[f"{group}:{key}"] for key in KEYS[:8]}
            assert number - acknowledged[group] in (0, 1)
    alone = command_here("dump", "-", f"--data-dir={cluster.nodes[0].directory}")
    assert alone.returncode == 2
    assert IN_PART in alone.stderr
