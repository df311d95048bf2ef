"""The walks with long key logs over fixed seeds, and with planted bugs, which they must find."""

import pytest

from tests.simulation.planted import logs as planted_logs
from tests.simulation.seeds import chunks
from tests.simulation.walks.long_logs import walk_with_long_logs

PLANTED_SEEDS_MAX = 100


def walk(seeds):
    for seed in seeds:
        walk_with_long_logs(seed)


@pytest.mark.parametrize("seeds", chunks(30, size=10, quick=0))
def test_invariants_hold(seeds):
    walk(seeds)


def test_a_candidate_does_not_depose_the_sender_of_a_long_difference():
    walk([101])


@pytest.mark.parametrize(
    "plant",
    [
        pytest.param(planted_logs.log_claims_lost_entries, marks=pytest.mark.long),
        planted_logs.begin_not_in_difference,
        planted_logs.begin_not_in_copy,
        pytest.param(planted_logs.erasure_is_not_replicated, marks=pytest.mark.long),
        pytest.param(planted_logs.begin_survives_rescue, marks=pytest.mark.long),
    ],
)
def test_a_planted_bug_is_noticed(plant, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        walk(range(PLANTED_SEEDS_MAX))
