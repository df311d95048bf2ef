"""Walks of gets over fixed seeds, and with planted bugs, which they must find."""

import sys
from collections.abc import Sequence

import pytest

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.replication.reads import Reads
from tests.simulation.planted import reads as planted_reads
from tests.simulation.planted import replication as planted
from tests.simulation.planted.registry import searchable_in
from tests.simulation.runtime.process_loop import Violation
from tests.simulation.walks.read_walk import ReadWalk

SEEDS = 20


def walk_all() -> list[ReadWalk]:
    """Run all seeds."""
    walks = [ReadWalk(seed) for seed in range(SEEDS)]
    for walk in walks:
        walk.run()
    return walks


@pytest.mark.long
def test_gets_find_the_newest_value() -> None:
    walks = walk_all()
    assert sum(walk.answered for walk in walks) > 5 * SEEDS
    assert sum(walk.answered_at_once for walk in walks) > SEEDS // 4


def test_a_primary_that_asks_nobody_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    planted.read_unconfirmed(monkeypatch)
    with pytest.raises(Violation, match="was read after"):
        walk_all()


@pytest.mark.long
@pytest.mark.parametrize("plant", searchable_in(planted_reads).values())
def test_a_get_that_shows_an_uncommitted_write_is_noticed(plant, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(Violation, match="was read"):
        walk_all()


@pytest.mark.long
def test_a_vote_that_ignores_a_newer_promise_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    def bad(reads: Reads, primary: NodeId, numbers: Sequence[int]) -> bytes:
        slot = reads._slots[numbers[0]]
        followed = [ballot for ballot, _ in slot.runs] if slot is not None else []
        rounds = [ballot.round for ballot in followed if ballot.node == primary]
        return rounds[-1].to_bytes(4, sys.byteorder) if rounds else b""

    monkeypatch.setattr(Reads, "vote", bad)
    with pytest.raises(Violation, match="was read after"):
        walk_all()
