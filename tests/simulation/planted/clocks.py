"""Bugs to plant in the vote on the time (rule 50)."""

import pytest

from kvstore.cluster.clock_vote import ClockVote
from tests.simulation.planted.registry import Search, plant


@plant(Search.WRONG_CLOCK)
def expiry_by_own_clock(patch: pytest.MonkeyPatch) -> None:
    """R50: keys expire by the primary's own clock."""
    read = ClockVote.read

    def bad(vote: ClockVote, now_ms: int, own_ms: int) -> tuple[int, int, bool]:
        _, start_ms, must_wait = read(vote, now_ms, own_ms)
        return own_ms, start_ms, must_wait

    patch.setattr(ClockVote, "read", bad)


@plant(Search.WRONG_CLOCK)
def deadline_by_own_clock(patch: pytest.MonkeyPatch) -> None:
    """R50: a time to live counts from the primary's own clock."""
    read = ClockVote.read

    def bad(vote: ClockVote, now_ms: int, own_ms: int) -> tuple[int, int, bool]:
        expiry_ms, _, must_wait = read(vote, now_ms, own_ms)
        return expiry_ms, own_ms, must_wait

    patch.setattr(ClockVote, "read", bad)
