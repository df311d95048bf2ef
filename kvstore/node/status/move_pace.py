"""Measures how fast a node's moves advance, and estimates how long they still take.

The estimate is the rate of the last seconds. It counts slots, because most of the time that a small
slot takes has nothing to do with its bytes. Where slots are so large that few of them arrive in
these seconds, it counts bytes instead. The configured rate would be a bad estimate: it is only an
upper limit.
"""

from collections import deque
from typing import Final, NamedTuple

SAMPLES: Final = 6
"""Number of samples that the estimate uses. One is taken each second."""

SAMPLE_MS: Final = 1_000

SLOTS_MIN: Final = 10
"""If fewer slots have moved during the samples, the estimate uses bytes instead of slots."""

SPAN_MS_MIN: Final = 500
"""Minimum time that the samples must cover for an estimate."""


class MovedSoFar(NamedTuple):
    """The bytes and slots that a node has moved since its start, at one point in time."""

    at_ms: int
    sent_bytes: int
    slots: int


class MovePace:
    """Estimates the speed and the remaining time of a node's slot moves from samples.

    The time left is normally computed from the slots moved per second, because the time to move a
    small slot depends little on its size. If fewer than `SLOTS_MIN` slots have moved recently and
    bytes are left to send, it is computed from the bytes sent per second instead.

    In the examples, a sample is ``MovedSoFar(at_ms, sent_bytes, slots)``, and a result is (bytes
    per second, seconds left). The first estimate uses bytes, because only 2 slots have moved. The
    second uses slots: 20 took 2 seconds, so 50 take 5. The third uses slots because no bytes are
    left.

    >>> pace = MovePace()
    >>> pace.record(MovedSoFar(0, 0, 0), moving=True)
    >>> pace.estimate(MovedSoFar(2_000, 8_000, 2), bytes_left=12_000, slots_left=7)
    (4000.0, 3.0)
    >>> pace.estimate(MovedSoFar(2_000, 100, 20), bytes_left=1_000_000, slots_left=50)
    (50.0, 5.0)
    >>> pace.estimate(MovedSoFar(2_000, 0, 2), bytes_left=0, slots_left=7)
    (0.0, 7.0)
    """

    def __init__(self) -> None:
        self._samples: deque[MovedSoFar] = deque(maxlen=SAMPLES)

    def record(self, now: MovedSoFar, *, moving: bool) -> None:
        """Store the progress ``now`` as a sample, at most once per `SAMPLE_MS`.

        The node's timer calls this. If no slots are ``moving``, all samples are discarded instead.
        """
        if not moving:
            self._samples.clear()
        elif not self._samples or now.at_ms - self._samples[-1].at_ms >= SAMPLE_MS:
            self._samples.append(now)

    def estimate(
        self, now: MovedSoFar, bytes_left: int, slots_left: int
    ) -> tuple[float, float | None]:
        """Return the recent copy rate in bytes per second, and the seconds until all moves end.

        ``now`` is the progress so far. The seconds are None if no recent progress was measured.
        """
        if not slots_left:
            return 0.0, 0.0
        if not self._samples or now.at_ms - self._samples[0].at_ms < SPAN_MS_MIN:
            return 0.0, None
        first = self._samples[0]
        elapsed_s = (now.at_ms - first.at_ms) / 1_000
        sent_bytes = now.sent_bytes - first.sent_bytes
        left = slots_left
        done = now.slots - first.slots
        if done < SLOTS_MIN and bytes_left:
            left = bytes_left
            done = sent_bytes
        left_s = left * elapsed_s / done if done > 0 else None
        return sent_bytes / elapsed_s, left_s
