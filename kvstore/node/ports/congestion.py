"""Detects that a link to a peer carries less data than this node sends over it.

Gossip's small messages still get through such a link, so the peer stays alive while requests wait
for seconds. This module only reports that; `cluster.replication.slow_nodes` draws the conclusions.

Once a second it compares two counters of the link. The link is *slow* in that second if the peer
took some bytes, but not all that were sent before the second began. A link that is cut, or leads to
a frozen peer, takes no bytes at all, so it is not slow.
"""

from typing import Final

CHECK_INTERVAL_MS: Final = 1_000

SLOW_CHECKS_MIN: Final = 2
"""Number of consecutive slow checks that make a link congested. One may be a single burst, or the
second in which the peer froze."""

REPORTED_MS: Final = 10_000
"""How long a link counts as congested afterwards. Its queue empties while callers back off."""


class Congestion:
    """Tracks whether data waits in the send queue of one link."""

    def __init__(self) -> None:
        self._sent_bytes = 0
        self._taken_bytes = 0
        self._slow_checks = 0
        self._until_ms = 0
        self.is_congested = False

    def check(self, sent_bytes: int, queued_bytes: int, now_ms: int) -> None:
        """Update `is_congested`; call this every `CHECK_INTERVAL_MS`.

        Args:
            sent_bytes: All bytes that were sent over the link so far.
            queued_bytes: Those of them that the peer's machine has not acknowledged.
            now_ms: Monotonic time.
        """
        taken_bytes = sent_bytes - queued_bytes
        is_slow = self._taken_bytes < taken_bytes < self._sent_bytes
        self._sent_bytes = sent_bytes
        self._taken_bytes = taken_bytes
        self._slow_checks = self._slow_checks + 1 if is_slow else 0
        if self._slow_checks >= SLOW_CHECKS_MIN:
            self._until_ms = now_ms + REPORTED_MS
        self.is_congested = now_ms < self._until_ms
