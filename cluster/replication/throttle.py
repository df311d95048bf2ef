"""Limit a rate of bytes: of the copies of slots that leave a node, or of the writes that it starts.

`Throttle` is a token bucket. A token is a byte. Tokens arrive at the configured rate, and the
bucket holds at most what arrives in `BURST_MS`. A message may leave while any token is left, and
may take the bucket into debt; the next message then waits until the debt is paid. So the average
rate holds whatever the size of a message, and a message larger than the bucket is not stuck.
"""

BURST_MS = 100
"""The bucket holds the tokens of at most this time, which limits the burst after a pause."""


class Throttle:
    """A token bucket that limits the rate at which data is sent.

    It reads no clock: the caller passes monotonic time, in milliseconds, to `has_room`.

    Args:
        bytes_per_s: The limit in bytes per second, or None for no limit.

    In the example, the bucket starts with 100,000 bytes (`BURST_MS` at the given rate). A message
    of 600,000 bytes overdraws it by 500,000, so the next message must wait for 500 ms:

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
        """Change the limit to ``bytes_per_s``; None removes the limit.

        Bytes that were already sent in excess of the old limit still count against the new one.
        """
        assert bytes_per_s is None or bytes_per_s > 0
        self.bytes_per_s = bytes_per_s
        self._tokens = min(self._tokens, self._burst())

    def has_room(self, now_ms: int) -> bool:
        """Return whether the rate limit allows sending a message, of any size, at ``now_ms``."""
        if self.bytes_per_s is None:
            return True
        elapsed_ms = now_ms - self._at_ms
        self._at_ms = now_ms
        self._tokens = min(self._burst(), self._tokens + self.bytes_per_s * elapsed_ms / 1_000)
        return self._tokens > 0

    def spend(self, size: int) -> None:
        """Count one sent message of ``size`` bytes against the rate limit."""
        self.spent_total += size
        self.messages_total += 1
        if self.bytes_per_s is not None:
            self._tokens -= size

    @property
    def message_bytes(self) -> float:
        """The average size in bytes of the messages that `spend` has counted so far."""
        return self.spent_total / max(self.messages_total, 1)

    def _burst(self) -> float:
        return (self.bytes_per_s or 0) * BURST_MS / 1_000
