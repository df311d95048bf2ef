"""Runs the bootstrap script for tests."""

import json
import os
import shlex
import subprocess
import sys
import urllib.request
from pathlib import Path

from tests.support.local_clusters import free_ports
from tests.support.paths import ROOT

SCRIPT = ROOT / "scripts" / "bootstrap_cluster.sh"


SMALL = ["--", "--slot-count", "64"]


KVSTORE = shlex.join([sys.executable, "-m", "kvstore"])


class Bootstrap:
    """Runs the script with its own directory and free ports."""

    def __init__(self, directory: Path, nodes: int) -> None:
        self.directory = directory
        self.script = SCRIPT
        first = free_ports(2 * nodes)
        self.http_ports = list(range(first + nodes, first + 2 * nodes))
        self.hosts = [f"127.0.0.1:{port - nodes}:{port}" for port in self.http_ports]
        self.options: list[str] = ["--kvstore", KVSTORE]

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [str(self.script), "--dir", str(self.directory), *self.options, *arguments],
            capture_output=True,
            text=True,
            check=False,
            cwd=self.directory.parent,
            env={name: v for name, v in os.environ.items() if not name.startswith("KVSTORE_")},
        )

    def pids(self) -> dict[str, int]:
        found = sorted(self.directory.glob("**/n*.pid"))
        return {path.stem: int(path.read_text()) for path in found}


def members(bootstrap: Bootstrap) -> list[str]:
    return sorted(zones(bootstrap))


def zones(bootstrap: Bootstrap) -> dict[str, str]:
    url = f"http://127.0.0.1:{bootstrap.http_ports[0]}/v1/cluster"
    with urllib.request.urlopen(url, timeout=60) as answer:
        return {node["name"]: node["zone"] for node in json.load(answer)["nodes"]}
