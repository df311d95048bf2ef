"""The local health score, which lengthens a node's timeouts while the node itself is slow.

A node that is slow itself misses answers from healthy nodes and would accuse them (Lifeguard,
arXiv:1707.00788, section 4.1, Local Health Multiplier). So it keeps a score. A missing answer or an
accusation against itself raises the score, and an answer in time lowers it. While the score is
high, the node probes less often and waits longer for answers.
"""


class Awareness:
    """This node's local health score, from 0 (healthy) to ``score_max`` (least healthy)."""

    def __init__(self, score_max: int) -> None:
        assert score_max >= 0
        self._score_max = score_max
        self.score = 0

    def add(self, points: int) -> None:
        """Add ``points`` to this node's health score: positive is worse, negative is better.

        The score is clamped between 0 (healthy) and ``score_max``.
        """
        self.score = min(max(self.score + points, 0), self._score_max)

    def stretch_ms(self, time_ms: int) -> int:
        """Return ``time_ms * (score + 1)``, so that timeouts grow while this node is unhealthy."""
        return time_ms * (self.score + 1)
