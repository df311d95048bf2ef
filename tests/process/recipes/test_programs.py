"""Each program of docs/use/recipes.md runs by itself, and prints what stands below it."""

import os
import subprocess
import sys

import pytest

from tests.support.cluster_processes import with_long_timeout
from tests.support.doc_blocks import BLOCK, assert_prints
from tests.support.paths import ROOT

PROGRAMS = [
    block
    for block in BLOCK.finditer((ROOT / "docs/use/recipes.md").read_text())
    if block["kind"] == "python"
]


@pytest.mark.parametrize(
    "program",
    [PROGRAMS[0], *(pytest.param(program, marks=pytest.mark.long) for program in PROGRAMS[1:])],
    ids=range(len(PROGRAMS)),
)
@pytest.mark.long
def test_a_program_prints_what_the_page_says(program, cluster):
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", program["source"]],
        env=os.environ | {"KVSTORE_URL": with_long_timeout(cluster.url)},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 0, done.stderr
    assert_prints(done.stdout, program["output"])
