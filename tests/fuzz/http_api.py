"""Schemathesis makes requests from the OpenAPI document, for three real nodes.

It fails on an error of the server, on a call that hangs, and on an answer that the document does
not describe. Arguments are passed on to `schemathesis run`, such as ``--seed 1``.
"""

import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.cluster_processes import running_cluster
from tests.support.local_clusters import exit_on_signals

SETTINGS = Path(__file__).with_name("schemathesis.toml")


def main() -> int:
    exit_on_signals()
    with TemporaryDirectory() as folder, running_cluster(Path(folder) / "var") as cluster:
        document = f"http://127.0.0.1:{cluster.nodes[0].http_port}/v1/openapi.json"
        command = [sys.executable, "-m", "schemathesis.cli", "--config-file", SETTINGS, "run"]
        return subprocess.call([*command, document, *sys.argv[1:]], cwd=folder)


if __name__ == "__main__":
    sys.exit(main())
