"""Nodes on all interfaces, and nodes whose names get new addresses."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import network_namespaces
from tests.support.paths import ROOT

pytestmark = pytest.mark.long


INSIDE = """
import subprocess, sys
import kvstore

subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
serve = [sys.executable, "-m", "kvstore", "serve", "--host", "::", "--insecure"]
serve += ["--advertised-address", "[::1]:7401", "--new-cluster", "--data-dir", "data"]
node = subprocess.Popen(serve)
try:
    for host in ("127.0.0.1", "[::1]"):
        with kvstore.connect(f"kv://{host}:7401", timeout=60) as db:
            print(db.incr("reached"))
finally:
    node.terminate()
    node.wait()
"""
"""Runs in a network namespace of its own, because ``::`` means all interfaces."""


def test_a_node_on_all_interfaces_serves_both_families(tmp_path: Path) -> None:
    if not network_namespaces.available():
        pytest.skip("this needs root and iproute2")
    command = ["unshare", "--net", sys.executable, "-c", INSIDE]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.stdout.split() == ["1", "2"], done.stderr


@pytest.mark.longest
def test_nodes_are_found_when_their_names_get_new_addresses(tmp_path: Path) -> None:
    if not network_namespaces.available():
        pytest.skip("this needs root and iproute2")
    own = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
    program = [sys.executable, "-m", "tests.support.moving_names", str(tmp_path)]
    done = subprocess.run([*own, *program], cwd=ROOT, capture_output=True, text=True, check=False)
    logs = [log.read_text()[-3_000:] for log in sorted(tmp_path.glob("*.log"))]
    assert done.returncode == 0, "\n".join([done.stdout, done.stderr, *logs])
