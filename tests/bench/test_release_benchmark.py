"""The comparisons of clusters that run side by side."""

import re
import subprocess
import sys

import pytest

from tests.bench.common.loops import PhaseFailed
from tests.bench.speed.indexing import read_pages_until
from tests.bench.speed.ordered import cells
from tests.bench.speed.pages import PAGE_DISTANCE, page_groups
from tests.bench.speed.phases import shuffled_keys
from tests.bench.speed.release_client import Figures
from tests.support.paths import ROOT


def test_first_visits_are_far_from_all_other_pages():
    groups = page_groups(shuffled_keys(2_000), rounds=4)
    assert [len(group) for group in groups] == [2] * 5
    places = sorted(int(start.partition(":")[2]) for group in groups for start in group)
    assert places == [*range(0, 2_000, PAGE_DISTANCE)]
    with pytest.raises(PhaseFailed, match="need 2,200 keys"):
        page_groups(shuffled_keys(2_000), rounds=10)


def test_the_index_is_compared_with_its_absence_in_the_same_round():
    plain = [Figures(100, 30, 10), Figures(10, 300, 100)]
    indexed = [Figures(100, 20, 20), Figures(20, 150, 50)]
    assert cells([plain, indexed]) == ["55", "1.50 (1.00 to 2.00)", "0.75 (0.50 to 1.00)"]


def test_a_disabled_index_fails_a_measurement_that_needs_it():
    with pytest.raises(PhaseFailed, match="still disabled"):
        read_pages_until(None, lambda: {"ready", "disabled"}, {"ready"})


@pytest.mark.long
@pytest.mark.longest
@pytest.mark.skipif(sys.platform != "linux", reason="reads Linux's CPU clocks")
def test_the_last_release_is_measured_with_its_own_client():
    """The client process fails if it has imported another release than its nodes."""
    arguments = ["--only=page-100-repeated", "--only=get", "--rounds=2", "--keys=1000"]
    output = subprocess.check_output(
        [sys.executable, "-m", "tests.bench.speed.release", *arguments], cwd=ROOT, text=True
    )
    assert re.findall(r"^\| (\S+) \| \d+\.\d\d ", output, re.MULTILINE) == [
        "get",
        "page-100-repeated",
    ]
