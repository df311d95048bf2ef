"""Each program of docs/use/recipes.md runs by itself, and prints what stands below it."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.support.doc_blocks import BLOCK, assert_prints
from tests.support.paths import ROOT

PROGRAMS = [
    block
    for block in BLOCK.finditer((ROOT / "docs/use/recipes.md").read_text())
    if block["kind"] == "python"
]


@pytest.mark.parametrize("program", PROGRAMS, ids=range(len(PROGRAMS)))
def test_a_program_prints_what_the_page_says(program, cluster):
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", program["source"]],
        env=os.environ | {"KVSTORE_URL": cluster.url + "/?timeout=60"},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 0, done.stderr
    assert_prints(done.stdout, program["output"])
