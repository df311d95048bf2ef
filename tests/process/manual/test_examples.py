"""Every example runs without errors against real nodes."""

import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.cli.local.local_cluster import LocalCluster
from tests.support.cluster_processes import with_long_timeout
from tests.support.paths import ROOT

APPLICATIONS = {"langgraph_saver", "link_board"}
"""These are not scripts. tests/libraries/test_example_applications.py runs them."""

EXAMPLES = sorted(p for p in (ROOT / "examples").glob("*.py") if p.stem not in APPLICATIONS)


@pytest.mark.parametrize(
    "path",
    [
        path if path.stem == "tour" else pytest.param(path, marks=pytest.mark.long)
        for path in EXAMPLES
    ],
    ids=lambda path: path.stem,
)
def test_example(path: Path, cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVSTORE_URL", with_long_timeout(cluster.url))
    done = subprocess.run(
        [sys.executable, "-W", "error", str(path)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout
