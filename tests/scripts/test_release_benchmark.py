"""The comparison of CPU time with an earlier release."""

import re
import subprocess
import sys

import pytest

from scripts.common.earlier_release import CHECKOUT


@pytest.mark.long
@pytest.mark.longest
def test_the_last_release_is_measured_with_its_own_client():
    """The client process fails if it has imported another release than its nodes."""
    arguments = ["--only", "get", "--only", "page-50-repeated", "--rounds", "2"]
    output = subprocess.check_output(
        [sys.executable, "-m", "scripts.speed.release", *arguments], cwd=CHECKOUT, text=True
    )
    assert re.findall(r"^\| (\S+) \| \d+\.\d\d ", output, re.MULTILINE) == [
        "get",
        "page-50-repeated",
    ]
