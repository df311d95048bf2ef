"""The moments at which a node did not know the time, and so let no key expire (rule 50)."""

from bisect import bisect_left
from contextlib import AbstractContextManager
from unittest.mock import patch

from kvstore.cluster.clock_vote import ClockVote
from tests.simulation.checkers.linearizability import Event
from tests.simulation.runtime.process_loop import Universe

TICK_S = 0.01


class UnknownTimes:
    """Tells the checker of linearizability which operations may see a key beyond its time."""

    def __init__(self, universe: Universe) -> None:
        self._universe = universe
        self._moments: list[float] = []

    def recording(self) -> AbstractContextManager[object]:
        """Return a context in which the moments are recorded."""
        read = ClockVote.read

        def recorded(vote: ClockVote, now_ms: int, own_ms: int) -> tuple[int, int, bool]:
            times = read(vote, now_ms, own_ms)
            if not vote.is_known:
                self._moments.append(self._universe.now)
            return times

        return patch.object(ClockVote, "read", recorded)

    def overlap(self, op: Event) -> bool:
        """Return whether such a moment lies within an operation."""
        first = bisect_left(self._moments, op.began_at - TICK_S)
        return first < len(self._moments) and self._moments[first] <= op.ended_at
