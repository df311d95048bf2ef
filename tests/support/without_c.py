"""A pytest plugin that hides the C extension, also from processes that inherit PYTHONPATH."""

import os
import runpy
import subprocess
import sys

import pytest

from tests.support.paths import SYSTEMS

SITE = SYSTEMS / "no_compiler"

runpy.run_path(str(SITE / "sitecustomize.py"))
pytest.MonkeyPatch().setenv("PYTHONPATH", str(SITE), prepend=os.pathsep)


def pytest_sessionstart():
    from kvstore.cluster.replication.gets import in_c

    assert in_c is None, "the extension was imported before this plugin"
    in_child = "from kvstore.cluster.replication.gets import in_c; assert in_c is None"
    subprocess.run([sys.executable, "-c", in_child], check=True)
