"""Two of three nodes are lost, and the operator goes on with the third."""

import json
import shutil
from contextlib import ExitStack

import pytest

import kvstore
from tests.support.cluster_processes import can_stop, command_here, kill, running_cluster
from tests.support.waiting import WAIT_S, wait_for

KEYS = {f"k{n}": n for n in range(1_000)}


@pytest.mark.long
def test_the_last_copy_is_accepted_and_the_lost_disks_stay_out(tmp_path) -> None:
    with running_cluster(tmp_path) as cluster, kvstore.connect(cluster.url, timeout=60) as db:
        n1, n2, n3 = cluster.nodes

        def accept_loss(*arguments: str):
            return command_here("accept-loss", *arguments, "--timeout", "60", url=cluster.url)

        db.put_many(KEYS)
        kill(n2)
        assert db.get_many(list(KEYS)) == KEYS  # now n1 has all of them (R9)
        assert "still reaches n3" in accept_loss("n2", "n3", "--yes").stderr
        kill(n3)
        wait_for(lambda: accept_loss("n2", "n3", "--plan").returncode == 0, "n1 misses both")
        asked = accept_loss("n2", "n3")
        assert "The copy on n1 will be used for 256 of 256 slots (0-255)" in asked.stdout
        assert "nothing was changed: add --yes" in asked.stderr
        assert "The target is the cluster " in asked.stderr
        done = accept_loss("n2", "n3", "--yes")
        assert done.returncode == 0, done.stderr
        assert db.get_many(list(KEYS)) == KEYS
        db.put("k0", "after")
        assert "nothing is lost" in accept_loss("n2", "n3", "--yes").stdout

        def advice() -> str:
            status = json.loads(command_here("status", "-o", "json", url=cluster.url).stdout)
            return " ".join(status["problems"])

        wait_for(lambda: "Keep n2 and n3 switched off" in advice(), "both count as dead")
        said = advice()
        assert "`kvstore replace n2 " in said
        assert "`kvstore leave n2 --force`" in said
        assert "only one copy" in said
        assert "start " not in said.lower()

        kill(n1)
        cluster.start_node(n1)
        assert db.get("k0") == "after"
        for node in (n2, n3):
            cluster.start_node(node)
        for node in (n2, n3):
            wait_for(lambda: "was given up" in node.log_path.read_text(), "it stays out")  # noqa: B023
            kill(node)
            shutil.rmtree(node.directory)
            node.start(["--join", n1.address, "--replace", node.name], cluster.extra)
        cluster.wait_ready(WAIT_S)
        wait_for(lambda: can_stop(cluster, "n1"), "the new nodes have their copies")
        kill(n1)
        assert db.get_many(list(KEYS)) == KEYS | {"k0": "after"}


@pytest.mark.long
def test_backups_and_clients_do_not_go_back_to_what_was_lost(tmp_path) -> None:
    saved, restored = str(tmp_path / "saved"), "restored:"
    with (
        running_cluster(tmp_path, extra=["--slot-count", "16"]) as cluster,
        ExitStack() as clients,
    ):
        survivor, *lost = cluster.nodes
        db = clients.enter_context(kvstore.connect(cluster.url, timeout=60))

        def run(*arguments: str):
            return command_here(*arguments, url=cluster.url)

        def append(data: bytes) -> None:
            with db.open("log", "ab") as file:
                file.write(data)

        def back_up() -> bytes:
            assert (
                run("backup", saved).returncode == run("backup", "--check", saved).returncode == 0
            )
            with kvstore.open(saved, read_only=True) as backup:
                return backup.get("log")[70_000:]

        kill(lost[1])  # so that each write needs the survivor
        append(bytes(70_000))
        append(b"kept")
        cluster.start_node(lost[1])
        wait_for(lambda: can_stop(cluster, "n1"), "all copies are up to date")
        kill(survivor)
        append(b"lost")
        assert back_up() == b"keptlost"
        for node in lost:
            kill(node)
        cluster.start_node(survivor)
        wait_for(lambda: run("accept-loss", "n2", "n3", "--yes").returncode == 0, "it is accepted")
        db = clients.enter_context(kvstore.connect(cluster.url, timeout=60))
        append(b"next")
        assert back_up() == back_up() == b"keptnext"
        assert run("restore", saved, "--into", restored).returncode == 0
        assert db.get(restored + "log") == db.get("log")

        kill(survivor)
        for node in lost:
            cluster.start_node(node)
        with kvstore.connect(cluster.url, timeout=60) as stranger:
            assert stranger.get("log").endswith(b"lost"), "the two are a quorum"
        assert "was taken after `kvstore accept-loss`" in run("backup", saved).stderr
        with pytest.raises(kvstore.Unavailable):
            db.get("log", timeout=1)
        with pytest.raises(kvstore.Unavailable):
            db.put("log", "lost too", timeout=1)
        cluster.start_node(survivor)
        for node in lost:
            assert node.process.wait(WAIT_S) == 2
            assert "was given up" in node.log_path.read_text()
            assert "Traceback" not in node.log_path.read_text()
        assert db.get("log").endswith(b"next")
