"""Pace the start of slot moves, so that user requests take priority.

A small slot has few bytes, but moving it costs work on several nodes, and a user's request waits
behind everything that a node does in one iteration of its loop. So slots start in *waves*. While
users send requests, a wave has few slots, and the node rests between two waves for several times as
long as the last wave took. Without users, or without a configured rate, a wave has many slots,
because many slots together need about as many frames and fsyncs as one slot alone.

Slots that lack a copy do not wait for such a rest: until they have it, the failure of another disk
could lose data. Their size does not matter either. A copy is sent page by page, so only one page of
each slot is on its way.
"""

SLOTS_UNDER_LOAD_MAX = 12
"""Maximum number of slots in a wave while users send requests. Together they take one step in a few
ms."""

URGENT_SLOTS_UNDER_LOAD_MAX = 24
"""Maximum number of slots in a wave while users send requests and slots lack a copy."""

BYTES_UNDER_LOAD_MAX = 65_536
"""Maximum size of the slots in a wave while users send requests. A wave has at least one slot."""

URGENT_BYTES_UNDER_LOAD_MAX = 2 * 1_048_576
"""Maximum size of the pages in flight together while users send requests and slots lack a copy."""

REST_FACTOR = 4
"""While users send requests, a rest lasts this many times as long as the wave before it. All nodes
share the cost of a move, not only the node that starts it."""

REST_MS_MAX = 1_000
"""Maximum pause between two waves."""

SLOWDOWN_MS = 1_000
"""Moves are slowed down for this long after a user's request."""

UNIT_MS_MAX = 100
"""Cap on the measured time of one step of a move. A longer step waited for an unreachable node, and
says nothing about other steps."""

SMOOTHING_FACTOR = 0.1
"""Weight of the newest wave in the average of `Waves.unit_ms`."""


class Waves:
    """Starts slot moves in batches (waves), with pauses between them while users are active."""

    def __init__(self) -> None:
        self._slowed_until_ms = 0
        self._wave_ms: int | None = None
        """When the newest wave began; None once the next one may be considered."""
        self._units = 0
        self._waited_ms = 0
        self._at_ms = 0
        self._rests_until_ms = 0
        self._copies_total = 0
        self.unit_ms: float | None = None
        """Average time of one step of a move, with rests and without waits for the throttle."""

    def slow_down(self, asked_ms: int) -> None:
        """Slow down slot moves for `SLOWDOWN_MS`, because a user sent a request at ``asked_ms``."""
        self._slowed_until_ms = asked_ms + SLOWDOWN_MS

    def size(
        self, most: int, copied_bytes: int, now_ms: int, *, urgent_page_bytes: float | None = None
    ) -> int:
        """Return how many slots may move between nodes at once.

        Args:
            most: The upper limit, which is the result while no users send requests.
            copied_bytes: Total size of the slot copies sent so far. Divided by the number of copies
                (`count_move`), it gives the average size of a slot.
            now_ms: Monotonic time.
            urgent_page_bytes: None for ordinary moves. If the slots are under-replicated, pass the
                average size of one message (page) of a slot transfer.

        `slow_down` records a user's request. For one second after it, at most 12 slots move:

        >>> waves = Waves()
        >>> waves.slow_down(asked_ms=5_000)
        >>> waves.size(128, 0, now_ms=5_999), waves.size(128, 0, now_ms=6_000)
        (12, 128)

        In that second, the slots must also fit into 64 KiB together, but one slot may always move.
        Here ten slots were copied, with an average size of 1 kB, 16 KiB or 1 MB:

        >>> waves.count_move(copies=10)
        >>> [waves.size(128, 10 * size, now_ms=5_000) for size in (1_000, 16_384, 1_000_000)]
        [12, 4, 1]

        Under-replicated slots risk data loss, so their limits in that second are higher. Up to 24
        may move, as long as one page of each fits into 2 MiB in total:

        >>> [waves.size(128, 10**9, 5_000, urgent_page_bytes=size) for size in (65_536, 1_000_000)]
        [24, 2]
        """
        if now_ms >= self._slowed_until_ms:
            return most
        if urgent_page_bytes is not None:
            slots_max = URGENT_SLOTS_UNDER_LOAD_MAX
            room = URGENT_BYTES_UNDER_LOAD_MAX / max(urgent_page_bytes, 1)
        else:
            slots_max = SLOTS_UNDER_LOAD_MAX
            room = BYTES_UNDER_LOAD_MAX * max(self._copies_total, 1) / max(copied_bytes, 1)
        return max(min(slots_max, most, int(room)), 1)

    def begin(self, now_ms: int, *, urgent: bool = False) -> bool:
        """Start the next batch of slot moves; return False if it is too early for that.

        While users send requests, the node pauses between two batches. The pause is shortened by
        the time that the previous batch waited for the rate limit on copies. If ``urgent`` is true,
        because the slots are under-replicated, there is no pause.
        """
        if self._wave_ms is not None:
            took_ms = max(now_ms - self._wave_ms - self._waited_ms, 0)
            is_slowed = now_ms < self._slowed_until_ms
            rest_ms = min(REST_FACTOR * took_ms, REST_MS_MAX) if is_slowed else 0
            self._rests_until_ms = now_ms + max(rest_ms - self._waited_ms, 0)
            self._update_unit_ms(took_ms + rest_ms)
            self._wave_ms = None
        if now_ms < self._rests_until_ms and not urgent:
            return False
        self._wave_ms = now_ms
        self._waited_ms = 0
        self._units = 0
        return True

    def _update_unit_ms(self, wave_ms: int) -> None:
        if self._units:
            seen = min(wave_ms / self._units, UNIT_MS_MAX)
            before = seen if self.unit_ms is None else self.unit_ms
            self.unit_ms = before + (seen - before) * SMOOTHING_FACTOR

    def count_move(self, copies: int) -> None:
        """Count a slot move that starts in the current batch and creates ``copies`` new replicas.

        The counts are used to estimate the duration and size of later moves.
        """
        # Each new replica is one unit of work. Changing the slot's member set is one more, because
        # it takes about as long as a copy.
        self._units += 1 + copies
        self._copies_total += copies

    def pass_time(self, now_ms: int, *, throttled: bool, moving: bool) -> None:
        """Update the timing of the current batch of slot moves; call this periodically.

        The measured duration of a batch determines how long the node pauses before the next one.

        Args:
            now_ms: Monotonic time.
            throttled: Whether data transfers are waiting for the rate limit. If so, the time since
                the last call does not count towards the duration.
            moving: Whether any slot is moving. If not, the measurement is discarded, so that idle
                time does not lengthen the pause.
        """
        if throttled and self._at_ms:
            self._waited_ms += now_ms - self._at_ms
        if not moving:
            self._wave_ms = None
        self._at_ms = now_ms
