"""The first node of a cluster that grew from one node starts without its data directory."""

import re
import shutil

import pytest

import kvstore
from kvstore.cli.local.local_cluster import LocalNode
from kvstore.cli.output import ExitStatus
from kvstore.system.signals import FREEZE, THAW
from tests.support.cluster_processes import command, command_here, kill, running_cluster
from tests.support.local_clusters import free_ports
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long

SLOTS = ["--slot-count", "16"]


@pytest.fixture
def cluster(tmp_path):
    """Three nodes with three copies of a key. The first node is dead, and its directory is gone."""
    with running_cluster(tmp_path, 1, SLOTS) as cluster:
        for _ in range(2):
            cluster.add_node()
        cluster.wait_ready(WAIT_S)
        assert command_here("rebalance", "--copies=3", "--wait", url=cluster.url).returncode == 0
        with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
            db.put("key", "value")
        first = cluster.nodes[0]
        kill(first)
        shutil.rmtree(first.directory)
        first.variables.clear()  # from now on it starts as under a user's command
        yield cluster


def refusal(node, *options):
    node.start([*options], SLOTS)
    assert node.process.wait(WAIT_S) == ExitStatus.NO_MEMBER
    return re.findall("^kvstore: .*", node.log_path.read_text(), re.MULTILINE)[-1]


def wait_ready(node):
    wait_for(lambda: node.fetch("/health/ready"), f"{node.name} is ready")


def kinds(node, entries="diagnosis"):
    report = node.fetch("/v1/cluster", WAIT_S) or {entries: []}
    return [entry["kind"] for entry in report[entries]]


def test_it_does_not_found_a_second_cluster_and_can_be_replaced(cluster):
    first, second, _ = cluster.nodes
    for options in ([], ["--founders", first.address], ["--processes", "1"]):
        assert re.search("expects one of its members.*--new-cluster$", refusal(first, *options))
    first.start(["--join", second.address, "--replace", "n1"], [])
    wait_ready(first)
    with kvstore.connect(first.url, timeout=WAIT_S) as db:
        assert db.get("key") == "value"


def test_both_clusters_report_members_that_call_later(cluster):
    first, *others = cluster.nodes
    for node in others:
        node.signal(FREEZE)
    first.start([], SLOTS)
    wait_ready(first)
    assert "other-cluster" not in kinds(first)
    for node in others:
        node.signal(THAW)
    for node in cluster.nodes:
        wait_for(lambda node=node: "other-cluster" in kinds(node), f"{node.name} reports it")
    assert "expects one of its members" in command_here("status", url=first.url).stdout
    assert "Another cluster answers" in command_here("status", url=others[0].url).stdout
    assert "a node of another cluster expects" in first.log_path.read_text()
    with first.open("/metrics", WAIT_S) as metrics:
        assert b'kvstore_problems_by_kind{kind="other-cluster"} 1' in metrics.read()

    first.stop()
    wait_for(lambda: "other-cluster" not in kinds(others[0]), "the report ends")
    replacing = "--join", others[0].address, "--replace", "n1"
    assert "holds a cluster of its own" in refusal(first, *replacing)


def test_a_cluster_with_another_name_starts_and_gets_advice(cluster):
    first = cluster.nodes[0]
    first.start(["--cluster", "other"], SLOTS)
    wait_for(lambda: "other-cluster" in kinds(first, "advice"), "the node gives advice")
    assert "other-cluster" not in kinds(first)


def test_replace_runs_no_process_of_a_stray_cluster(cluster, tmp_path):
    port = free_ports(4)
    stray = LocalNode("stray", port, port + 2, tmp_path / "stray")
    further = LocalNode("stray.1", port + 1, port + 3, stray.directory)
    join = "--join", cluster.nodes[1].address
    try:
        stray.start(["--new-cluster", "--processes", "2"], SLOTS)
        wait_ready(further)
        stray.stop(WAIT_S)

        stray.log_path.unlink()
        assert "of its own" in refusal(stray, *join, "--replace", "n1", "--processes", "2")
        assert "stray.1" not in stray.log_path.read_text()
        place = "--data-dir", str(stray.directory), f"--port={port}", f"--http-port={port + 2}"
        done = command("replace", "--machine", "127.0.0.1", "--name", "stray", *join, *place)
        assert done.returncode == ExitStatus.NO_MEMBER
        assert "of its own" in done.stderr

        stray.log_path.unlink()
        nobody = f"127.0.0.1:{free_ports(1)}"
        stray.start(["--join", nobody, "--replace", "n1", "--processes", "2"], [])
        wait_for(lambda: "belongs to its cluster" in stray.log_path.read_text(), "it waits")
        stray.stop(WAIT_S)
        assert "stray.1" not in stray.log_path.read_text()

        # The bootstrap script leaves these settings after it has replaced a further process.
        stray.start(["--join", stray.address, "--replace", "stray.1", "--processes", "2"], [])
        wait_ready(further)
    finally:
        stray.stop(WAIT_S)


def test_init_does_not_override_members_that_call(cluster):
    first = cluster.nodes[0]
    assert command_here("init", "--data-dir", str(first.directory)).returncode == 0
    assert "expects one of its members" in refusal(first)
    assert not (first.directory / "NEW-CLUSTER").exists()


def test_a_reachable_founder_needs_init_for_each_empty_disk(tmp_path):
    port = free_ports(4)
    node = LocalNode("n1", port, port + 2, tmp_path / "n1")
    options = ["--advertised-address", f"n1.invalid:{port}", "--processes", "1"]

    def init():
        return command_here("init", "--data-dir", str(node.directory))

    def is_refused():
        node.start(options, SLOTS)
        return node.process.wait(WAIT_S) == 2 and "kvstore init" in node.log_path.read_text()

    try:
        assert is_refused()
        assert init().returncode == 0
        for _ in range(2):
            node.start(options, SLOTS)
            wait_ready(node)
            node.stop(WAIT_S)
        assert "already belongs to cluster" in init().stderr
        assert not (node.directory / "NEW-CLUSTER").exists()
        shutil.rmtree(node.directory)
        assert is_refused()
    finally:
        node.stop(WAIT_S)


def test_new_cluster_founds_anyway(cluster):
    first = cluster.nodes[0]
    first.start(["--new-cluster"], SLOTS)
    wait_ready(first)
    with kvstore.connect(first.url, timeout=WAIT_S) as db:
        assert db.get("key") is None
