"""The walk with long full copies over fixed seeds, and with planted bugs, which it must find."""

import pytest

from tests.simulation.planted import copies as planted_copies
from tests.simulation.planted.registry import searchable_in
from tests.simulation.seeds import chunks
from tests.simulation.walks.long_copies import walk_with_long_copies

PLANTED_SEEDS_MAX = 400


def walk(seeds):
    for seed in seeds:
        walk_with_long_copies(seed)


@pytest.mark.parametrize("seeds", chunks(100, size=10, quick=0))
def test_invariants_hold(seeds):
    walk(seeds)


@pytest.mark.long
@pytest.mark.longest
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("plant", searchable_in(planted_copies).values())
def test_a_planted_bug_is_noticed(plant, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        walk(range(PLANTED_SEEDS_MAX))
