"""The seeds of `make simulate` that run if a mutant has survived the quick tests."""

import pytest

from tests.simulation.simulate import quiet, run_seed


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_seed(seed):
    quiet()
    assert not run_seed(seed).fault
