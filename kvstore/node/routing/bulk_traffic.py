"""Large requests are carried out piece by piece, so that small ones never wait long for them.

A node does all its work in one event loop, and all its writes share one disk. A batch of a hundred
large values, carried out at once, would stop everything else for a second: small requests, and the
answers to the failure detector. So a request is cut into slices, and each event loop iteration
carries out one slice of one request, in round-robin order.

Reads that share a slow disk equally all finish late, or all time out. So after each slice of a read
that waits for the disk, `EXTRA_SLICES` slices go to the request that has the least left to do. Age
would not serve: a sorted page takes several requests and retries, which the node cannot relate.

If the event loop lags nevertheless, the machine is short of CPU time. Then only `LATE_SLICES`
slices are carried out per timer tick, of which there are twenty a second.

Large writes also wait for each other. How many may be in progress depends on how long they take,
compared with the fastest ones: the difference is time that they spend in the queues of disks and
links, and small writes wait in the same queues. This is the idea of LEDBAT (RFC 6817), by which
background transfers give way to other traffic. On a slow disk one value of each node is in
progress: a sync that covers more takes longer, and no value is stored sooner. While small requests
come in, large writes also pause after each slow one, so that the disk catches up. While none come,
the queues may be longer. If the event loop is late, the time was spent there, and fewer writes at a
time would only take longer.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from kvstore.cluster.operations import Scan
from kvstore.node.routing.pending_request import LARGE_BYTES, PendingRequest, Ticket

SLICE_OPERATIONS: Final = 400
"""Limit on the operations in one slice of a large request: a few milliseconds of work."""

SLICE_BYTES: Final = LARGE_BYTES
"""Limit on the bytes that one slice of a large request writes or reads (`Reads.work_bytes`).

The operation that reaches the limit is the last of its slice.
"""

EXTRA_SLICES: Final = 3
"""Slices for the shortest request after a slice that has waited for the disk.

Every other request keeps a quarter of its slices, so none starves.
"""

TARGET_MS: Final = 25
"""Acceptable queueing delay of a large write, measured against the fastest recent write.

Small writes wait in the same queues.
"""

TARGET_ALONE_MS: Final = 150
"""Replaces `TARGET_MS` while there are no small requests. The first to arrive may wait as long."""

BASELINE_WINDOW_MS: Final = 10_000
"""Minimum time for which the fastest write's duration is kept as the baseline."""

WINDOW_BYTES_MIN: Final = LARGE_BYTES
"""Minimum size of the write window: one large value, so bulk traffic always makes progress."""

PAUSE_MS_MAX: Final = 500
"""After a slow write, large writes pause for as long as it took, but not longer than this."""

SMALL_PRIORITY_MS: Final = 1_000
"""Large writes give way to small requests for this long after a small request was served."""

WINDOW_BYTES_DEFAULT: Final = 1_048_576
WINDOW_BYTES_MAX: Final = 32 * 1_048_576

LATE_SLICES: Final = 16
"""Limit on the slices per timer tick while the event loop lags; enough for two full answers.

Each event loop iteration still runs one slice.
"""

DECREASE_FACTOR: Final = 0.8
"""Factor by which the write window shrinks after each slow write."""

INCREASE_SHARE: Final = 0.25
"""Fraction of a fast write's size by which the write window grows while small requests run.

Without small requests it grows by the whole size.
"""

_NOT_MEASURED_MS: Final = 1 << 30
"""The duration of the fastest write while there has been none; longer than any real write."""


class WriteWindow:
    """An adaptive limit on the total size of the large writes that are in progress.

    It keeps large writes from delaying small requests. The limit grows after a fast write, and
    shrinks after a slow one. If a small request was served recently (`note_small`), a slow write
    also causes a pause: no large write may begin for as long as the slow one took, up to
    `PAUSE_MS_MAX`. While the event loop lags, no write counts as slow.

    In the example, two writes fill the window. The first takes 5 ms. The second takes 100 ms, and a
    small request is served meanwhile. So the limit shrinks, and a pause of 100 ms follows.

    >>> now_ms = 0
    >>> window = WriteWindow(lambda: now_ms)
    >>> window.begin("fast", WINDOW_BYTES_DEFAULT)
    >>> window.begin("slow", 1)
    >>> window.has_room
    False
    >>> now_ms = 5
    >>> window.end("fast")
    >>> before = window.limit_bytes
    >>> now_ms = 100
    >>> window.note_small(now_ms)
    >>> window.end("slow")
    >>> window.has_room, window.limit_bytes < before
    (False, True)
    >>> now_ms += 100
    >>> window.has_room
    True
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._writes: dict[Ticket, tuple[int, int]] = {}
        """Each write in progress, with its start and size."""
        self._bytes = 0
        self.limit_bytes = float(WINDOW_BYTES_DEFAULT)
        self._fastest_ms = _NOT_MEASURED_MS
        self._fastest_before_ms = _NOT_MEASURED_MS
        self._since_ms = now_ms()
        self._pause_until_ms = 0
        self._small_until_ms = 0

    @property
    def has_room(self) -> bool:
        """Whether another large write may begin."""
        return self._bytes < self.limit_bytes and self._now_ms() >= self._pause_until_ms

    def note_small(self, now_ms: int) -> None:
        """Record that a small request was served, so that large writes give way for a while."""
        self._small_until_ms = now_ms + SMALL_PRIORITY_MS

    def begin(self, ticket: Ticket, size: int) -> None:
        """Record that a large write of ``size`` bytes is now in flight to a primary."""
        if ticket not in self._writes:
            self._writes[ticket] = self._now_ms(), size
            self._bytes += size

    def cancel(self, ticket: Ticket) -> int:
        """Stop tracking a large write that was not carried out, and free its share of the limit.

        Returns the write's size in bytes, or 0 if it was not registered with `begin`.
        """
        _, size = self._writes.pop(ticket, (0, 0))
        self._bytes -= size
        return size

    def end(self, ticket: Ticket, *, is_late: bool = False) -> None:
        """Record that a large write has finished, and adjust the limit on bytes in flight.

        The limit shrinks if the write took much longer than the fastest recent one, and grows
        otherwise. A write that was not registered with `begin` is ignored.

        Args:
            ticket: Identifies the write.
            is_late: Whether the event loop is lagging. If so, a slow write is no evidence of
                queueing in disks or links, and does not shrink the limit.
        """
        write = self._writes.pop(ticket, None)
        if write is None:
            return
        began_ms, size = write
        self._bytes -= size
        now_ms = self._now_ms()
        if now_ms - self._since_ms > BASELINE_WINDOW_MS:
            self._since_ms = now_ms
            self._fastest_before_ms = self._fastest_ms
            self._fastest_ms = _NOT_MEASURED_MS
        self._fastest_ms = min(self._fastest_ms, now_ms - began_ms)
        fastest_ms = min(self._fastest_ms, self._fastest_before_ms)
        gives_way = now_ms < self._small_until_ms
        target_ms = TARGET_MS if gives_way else TARGET_ALONE_MS
        if now_ms - began_ms > fastest_ms + target_ms and not is_late:
            self.limit_bytes = max(self.limit_bytes * DECREASE_FACTOR, WINDOW_BYTES_MIN)
            if gives_way:
                self._pause_until_ms = now_ms + min(now_ms - began_ms, PAUSE_MS_MAX)
        else:
            growth = INCREASE_SHARE * size if gives_way else size
            self.limit_bytes = min(self.limit_bytes + growth, WINDOW_BYTES_MAX)


class BulkQueue:
    """A round-robin queue of large requests, each executed one batch of operations at a time.

    Args:
        execute: Executes a request's next batch (slice); returns whether that was the last one.
        is_blocked: Returns whether a request's next operation must wait for other large writes.
        wake: Schedules a call of `advance`.
        slot_count: The number of slots for user keys.
    """

    def __init__(
        self,
        execute: Callable[[PendingRequest], bool],
        is_blocked: Callable[[PendingRequest], bool],
        wake: Callable[[], None],
        slot_count: int,
    ) -> None:
        self._execute = execute
        self._is_blocked = is_blocked
        self._wake = wake
        self._slot_count = slot_count
        self._extra_slices = 0
        """The slices that the shortest request still gets before the round-robin goes on."""
        self._has_run_slice = False
        """Whether `begin` has carried out the slice of this event loop iteration."""
        self.waiting: deque[PendingRequest] = deque()
        """The requests that have slices left to carry out."""

    def begin(self, pending: PendingRequest) -> None:
        """Start a large request, which is executed in batches of operations.

        The first batch runs now, unless other requests are queued or this one must wait for other
        large writes. The rest is queued for `advance`.
        """
        if not (self.waiting or self._is_blocked(pending)):
            if self._execute(pending):
                return
            self._has_run_slice = True
        self.waiting.append(pending)
        self._wake()

    def advance(self) -> bool:
        """Execute at most one batch of operations of a queued request; return whether one ran.

        A request is skipped while it has to wait for other large writes.
        """
        # `begin` has run a batch since the last call. To keep the event loop iteration short, leave
        # the next batch for the next call.
        if self._has_run_slice:
            self._has_run_slice = False
            self._wake()
            return False
        if self._extra_slices and (shortest := self._shortest_request()):
            self._extra_slices -= 1
            self._wake()
            if self._execute(shortest):
                self.waiting.remove(shortest)
            return True
        for _ in range(len(self.waiting)):
            pending = self.waiting.popleft()
            if not pending.missing:  # it has timed out, or its caller is gone
                continue
            if self._is_blocked(pending):
                self.waiting.append(pending)
                continue
            self._wake()
            if not self._execute(pending):
                self.waiting.append(pending)
            self._extra_slices = EXTRA_SLICES if pending.is_disk_bound else 0
            return True
        return False

    def _shortest_request(self) -> PendingRequest | None:
        """Return the queued request that has the least left to do, except for large writes."""
        candidates = [each for each in self.waiting if each.missing and not each.is_large]
        return min(candidates, key=self._work_left, default=None)

    def _work_left(self, pending: PendingRequest) -> int:
        """Estimate the keys or slots that the call behind a request still has to process."""
        ops = pending.request.ops
        index = pending.next - len(pending.left)
        if type(ops[index]) is Scan:  # its call goes through the slots in ascending order
            return self._slot_count - pending.slots[index]
        return len(ops) - index
