"""The steps of docs/start/growing.md, followed by the Python guides on the same store.

Also the standby of docs/operate/disaster-recovery.md.
"""

import os
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import kvstore
from tests.support.cluster_processes import command_here, kill, running_cluster
from tests.support.doc_blocks import BLOCK, run, run_page, with_ports_of
from tests.support.local_clusters import new_cluster
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long


def commands_of(text):
    return [shlex.split(line) for line in re.findall(r"^\$ kvstore (.*)", text, re.MULTILINE)]


def python_guides():
    """Return the pages under "Use" that are pasted into Python, in the order of the index."""
    section = (ROOT / "docs/index.md").read_text().partition("## Use")[2].partition("\n## ")[0]
    others = {"testing", "large-values", "http", "cli"}  # for pytest, PyTorch and the shell
    names = re.findall(r"\(use/(.*?)\.md\)", section)
    assert others < set(names)
    return [f"docs/use/{name}.md" for name in names if name not in others]


def test_a_directory_becomes_three_servers_on_which_the_guides_work(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    cluster = new_cluster(tmp_path / "unused")  # only its ports are used
    page = (ROOT / "docs/start/growing.md").read_text()
    for number, node in enumerate(cluster.nodes, 1):
        ports = f"--port {node.port} --http-port {node.http_port}"
        page = page.replace(f"--port 740{number} --http-port 840{number}", ports)
    page = with_ports_of(cluster, page)
    embedded, one_server, more_copies, without_first = BLOCK.finditer(page)
    serve, *joins = commands_of(page)
    session = {}

    def status():
        return command_here("status", url=cluster.nodes[0].url).stdout

    def stop(process):
        process.terminate()
        process.wait()

    with ExitStack() as stack, Path("log").open("ab") as log:

        def start(arguments, node):
            process = subprocess.Popen([sys.executable, "-m", "kvstore", *arguments], stderr=log)
            stack.callback(stop, process)
            wait_for(lambda: node.fetch("/health/ready"), "the node is ready")
            return process

        run([embedded], cluster, session)
        first = start([*serve, "--replicas", "3", "--slot-count", "256"], cluster.nodes[0])
        assert "--replicas is ignored" in Path("log").read_text()
        assert "--slot-count is ignored" in Path("log").read_text()
        assert "apply only when a node joins" not in Path("log").read_text(), "no name was given"
        run([one_server], cluster, session)
        for join, node in zip(joins, cluster.nodes[1:], strict=True):
            start(join, node)
        assert Path("log").read_text().count("is ignored") == 2, "the joining nodes ask for nothing"
        wait_for(lambda: "advice: The 3 nodes keep only one copy" in status(), "status advises")
        run([more_copies], cluster, session)
        assert "one copy" not in status()
        stop(first)
        run([without_first], cluster, session)
        start(serve, cluster.nodes[0])

        monkeypatch.setenv("KVSTORE_URL", cluster.url)
        for guide in python_guides():
            run_page(guide, cluster)


def test_a_first_node_warns_that_it_keeps_one_copy(tmp_path):
    with running_cluster(tmp_path, 1, ["--slot-count", "16", "--replicas", "3"]) as cluster:
        log = cluster.nodes[0].log_path.read_text()
    assert "--replicas is lowered" in log
    assert "kvstore rebalance --copies 3" in log


def test_a_first_node_does_not_warn_of_an_option_that_was_not_given(tmp_path):
    with running_cluster(tmp_path, 1, ["--slot-count", "16"]) as cluster:
        pass
    assert "--replicas" not in cluster.nodes[0].log_path.read_text()


def test_the_standby_has_all_writes_that_reached_it(tmp_path):
    page = (ROOT / "docs/operate/disaster-recovery.md").read_text()
    set_up, accept_loss = commands_of(page.partition("## A standby")[2].partition("\n## ")[0])
    with running_cluster(tmp_path, 3, ["--slot-count", "16"]) as cluster:
        *near, far = cluster.nodes
        assert command_here(*set_up, url=cluster.url).returncode == 0
        with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
            versions = {f"key:{n}": db.put(f"key:{n}", n) for n in range(50)}
            db.delete("key:0")
            del versions["key:0"]

        def positions(node):
            rows = node.fetch("/v1/cluster/slots?limit=16")["slots"]
            return [row["sequence"] for row in rows]

        wait_for(lambda: positions(far) == positions(near[0]) == positions(near[1]), "n3 has all")
        far.stop(WAIT_S)
        with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
            db.put("acknowledged without the standby", 1)
        for node in near:
            kill(node)
        cluster.start_node(far)
        accept_loss[-1] = far.url
        wait_for(lambda: command_here(*accept_loss, "--yes").returncode == 0, "loss is accepted")
        with kvstore.connect(far.url, timeout=WAIT_S) as db:
            assert {key: db.get_entry(key).version for key, _ in db.scan()} == versions
