"""What a short command does at its start, which is most of its cost."""

import subprocess
import sys

import pytest

PROGRAM = """
import atexit, gc, sys
from kvstore.__main__ import main

@atexit.register
def report():
    print(f"rich: {'rich' in sys.modules}, gc: {gc.isenabled()}", file=sys.stderr)

main()
"""


@pytest.mark.long
def test_small_values_need_no_rich_and_garbage_collection_is_enabled_again(cluster):
    for arguments in ("put start:n 1 --json", "incr start:n", "get start:n"):
        command = [sys.executable, "-c", PROGRAM, *arguments.split(), "--url", cluster.url]
        ended = subprocess.run([*command, "--timeout", "60"], capture_output=True, text=True)
        assert (ended.returncode, ended.stderr) == (0, "rich: False, gc: True\n")
