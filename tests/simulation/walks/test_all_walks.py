"""All kinds of walks over fixed seeds, and with a planted bug, which they must find."""

import pytest

from tests.simulation.planted import other_layers
from tests.simulation.planted import replication as planted
from tests.simulation.planted.registry import Plant
from tests.simulation.seeds import chunks
from tests.simulation.walks.walk_selection import walk

PLANTED_SEEDS_MAX = 100

NOTICED: list[Plant] = [
    planted.ack_before_fsync,
    planted.accept_gap,
    planted.commit_on_one,
    planted.retry_not_looked_up,
    pytest.param(planted.read_uncommitted, marks=pytest.mark.long),
    planted.promise_not_durable,
    planted.ballot_reused,
    pytest.param(planted.lead_with_stale_state, marks=pytest.mark.long),
    planted.establish_any_position,
    pytest.param(planted.copy_forgets_the_promise, marks=pytest.mark.long),
    other_layers.drop_without_stub,
]


@pytest.mark.parametrize("seeds", chunks(60, size=4, quick=4))
def test_invariants_hold(seeds):
    _walk(seeds)


def test_a_candidate_does_not_depose_the_sender_of_a_long_copy() -> None:
    """Regression: two candidates deposed each other for ever, because each copy took too long."""
    walk(163)


@pytest.mark.parametrize("plant", NOTICED)
def test_a_planted_bug_is_noticed(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        _walk(range(PLANTED_SEEDS_MAX))


def _walk(seeds: range) -> None:
    for seed in seeds:
        walk(seed)
