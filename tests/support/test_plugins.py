"""CI's pytest plugins notice each kind of skip and time each file, also with xdist's workers."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.listed_skips import LISTED
from tests.support.paths import ROOT

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("source", "is_listed"),
    [
        (f"def test(): pytest.skip({min(LISTED)!r})", True),
        ("def test(): pytest.skip('tape_drive')", False),
        ("@pytest.mark.skipif(True, reason='tape_drive')\ndef test(): pass", False),
        ("pytest.importorskip('tape_drive')", False),
    ],
    ids=["listed", "call", "mark", "module"],
)
def test_only_a_listed_skip_passes(source, is_listed, tmp_path):
    (tmp_path / "test_passes.py").write_text("def test_one(): pass\ndef test_two(): pass")
    (tmp_path / "test_skips.py").write_text(f"import pytest\n{source}")
    plugins = "-pxdist.plugin", "-ptests.support.listed_skips", "-ptests.support.file_times"
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, "-n1"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
    )
    assert done.returncode == (0 if is_listed else 1), done.stdout + done.stderr
    assert is_listed or re.search(r"test_skips\.py.*tape_drive", done.stdout)
    assert re.search(r"\d\.\d +2 test_passes\.py", done.stdout)
