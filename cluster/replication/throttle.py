"""Limit how fast copies of slots leave a node.

`Throttle` is a token bucket. A token is a byte. Tokens arrive at the configured rate, and the
bucket holds at most what arrives in `BURST_MS`. A message may leave while any token is left, and
may take the bucket into debt; the next message then waits until the debt is paid. So the average
rate holds whatever the size of a message, and a message larger than the bucket is not stuck.
"""

from __future__ import annotations

BURST_MS = 100
"""The bucket holds the tokens of at most this time, which limits the burst after a pause."""


class Throttle:
    """A token bucket that limits bytes per second. The caller passes in monotonic time.

    >>> throttle = Throttle(1_000_000)
    >>> throttle.has_room(0)
    True
    >>> throttle.spend(600_000)
    >>> throttle.has_room(400), throttle.has_room(501)
    (False, True)
    """

    def __init__(self, bytes_per_s: int | None) -> None:
        assert bytes_per_s is None or bytes_per_s > 0
        self.bytes_per_s = bytes_per_s
        self.spent_total = 0
        """Total bytes sent, counted even without a rate limit."""
        self.messages_total = 0
        self._tokens = self._burst()
        self._at_ms = 0

    def set_rate(self, bytes_per_s: int | None) -> None:
        """Change the rate; None removes the limit. A negative token balance is kept."""
        assert bytes_per_s is None or bytes_per_s > 0
        self.bytes_per_s = bytes_per_s
        self._tokens = min(self._tokens, self._burst())

    def has_room(self, now_ms: int) -> bool:
        """Return whether something may be sent now."""
        if self.bytes_per_s is None:
            return True
        elapsed_ms = now_ms - self._at_ms
        self._at_ms = now_ms
        self._tokens = min(self._burst(), self._tokens + self.bytes_per_s * elapsed_ms / 1_000)
        return self._tokens > 0

    def spend(self, size: int) -> None:
        """Count bytes that were sent."""
        self.spent_total += size
        self.messages_total += 1
        if self.bytes_per_s is not None:
            self._tokens -= size

    @property
    def message_bytes(self) -> float:
        """The average size of a message."""
        return self.spent_total / max(self.messages_total, 1)

    def _burst(self) -> float:
        return (self.bytes_per_s or 0) * BURST_MS / 1_000
