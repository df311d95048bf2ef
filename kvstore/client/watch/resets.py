"""Fetches the current keys of the slots in which a watch has missed changes, without I/O.

If a node answers "too old", operations were missed and are no longer available. The watch then
says so (`Reset`), reads the slot by ordinary scans, and continues after the sequence that the node
named. Changes that the scans already showed are left out.

A *fetch* reads the next page of several slots. On a slow link that may take longer than the caller
wants to wait for an event, and a page that is abandoned has to be sent again. So a fetch runs in
the background (`AwaitFetch`), and goes on while its bytes arrive. If connections break or pause
before the pages are complete, the next fetches ask for less.
"""

from collections.abc import Container
from math import inf
from typing import Final, NamedTuple

from kvstore.client.core import ClientCore, Outcome
from kvstore.client.exchange import Broken, Exchange, Flow, TimedOut
from kvstore.client.watch.delays import Delay, warn_of_delay
from kvstore.client.watch.queue import Reset, SlotProgress, State, WatchQueue
from kvstore.cluster.operations import Failed, Operation, Page, Scan
from kvstore.cluster.records import record_version, unpack_version
from kvstore.cluster.replication.changes import Change

WINDOW_SLOTS: Final = 64
"""The number of slots that one `Reset` covers at most. They are fetched together."""

FETCH_KEYS: Final = 4_096
FETCH_BYTES: Final = 1_048_576
"""Limits on one fetch. Each of its pages may exceed its share of the bytes by one record."""

SHRINK_FACTOR: Final = 8
"""A fetch that has failed with a lost answer makes the next one this much smaller."""

FETCH_RETRY_S: Final = 3.0
"""Seconds for which a fetch retries its scans, and the longest pause of a failed slot."""

TRANSFER_TIMEOUT_S: Final = 600.0
"""Limit on the time in which an answer arrives. The transport notices silence much earlier."""

FETCH_WAIT_S: Final = 0.5
"""How long a watch waits for a fetch before it turns to its connections and its caller again."""


class Fetched(NamedTuple):
    """The result of a fetch: a page or a failure for each slot, and whether an answer was lost."""

    outcomes: dict[int, Outcome]
    has_broken: bool


class AwaitFetch(NamedTuple):
    """An I/O step of a watch: wait up to `FETCH_WAIT_S` for the fetch that runs in the background.

    If none is running, the driver starts ``flow``. The reply is the `Fetched`, or None if the fetch
    has not ended yet.
    """

    flow: Flow[Fetched]


class Resets:
    """The slots in which a watch has missed changes, and how far each has been fetched."""

    def __init__(self, core: ClientCore, prefix: bytes) -> None:
        self._core = core
        self._prefix = prefix
        self.pending: dict[int, int] = {}
        """Slots that are not completely fetched, each with the sequence to continue after."""
        self._retry_at = core.now()
        """When the slots whose scans have failed may be fetched again."""
        self._window: dict[int, bytes] = {}
        """Slots that are being fetched, each with the last key that has arrived."""
        self._sequences: dict[int, dict[bytes, int]] = {}
        """For each slot, the fetched keys, with the sequence that wrote each key."""
        self._divisor = 1
        """A fetch is this much smaller than the limits allow, down to a single slot."""
        self._started_at: float | None = None
        """When the running fetch started; None if there is none."""
        self._failing_since: dict[int, float] = {}

    @property
    def due(self) -> float:
        """When the next fetch may start. Only slots whose scans have failed must pause."""
        all_fail = len(self._failing_since) >= min(len(self.pending), WINDOW_SLOTS)
        return self._retry_at if all_fail else -inf

    @property
    def paused(self) -> Container[int]:
        """The slots that wait for their retry. A fetch ends only with its slowest scan."""
        return self._failing_since if self._core.now() < self._retry_at else ()

    def next_fetch(self, queue: WatchQueue, skipped: Container[int] = ()) -> AwaitFetch:
        """Return the step that waits for the next pages. Queue a `Reset` before a slot's first."""
        if self._started_at is None:
            # Slots whose scans fail may have no quorum, and must not hold up the others.
            if self._window.keys() <= self._failing_since.keys():
                self._fill_window(queue)
            self._started_at = self._core.now()
        slots = [slot for slot in self._window if slot not in skipped]
        slots = slots[: WINDOW_SLOTS // self._divisor]
        shares = self._divisor * len(slots)
        limit = FETCH_KEYS // shares
        size = FETCH_BYTES // shares
        scans: list[Operation] = [
            Scan(slot, self._prefix, self._window[slot], limit, values=True, bytes_max=size)
            for slot in slots
        ]
        return AwaitFetch(_fetch(self._core, scans, slots))

    def _fill_window(self, queue: WatchQueue) -> None:
        """Begin to fetch further pending slots, as far as the window has room."""
        waiting = [slot for slot in self.pending if slot not in self._window]
        if slots := waiting[: WINDOW_SLOTS - len(self._window)]:
            self._window |= dict.fromkeys(slots, b"")
            self._sequences |= {slot: {} for slot in slots}
            queue.put(Reset(frozenset(slots)))

    def on_fetched(self, fetched: Fetched | None, queue: WatchQueue) -> dict[int, int]:
        """Queue the fetched keys. Return the completed slots, and the sequences to continue after.

        `fetched` is the reply to `AwaitFetch`. A slot whose scan has failed is tried again after a
        pause.
        """
        now = self._core.now()
        started_at = self._started_at
        assert started_at is not None
        if fetched is None:
            self._warn(started_at, "the connection is slow, and the next pages are still arriving")
            return {}
        self._started_at = None
        completed: dict[int, int] = {}
        has_failed = False
        for slot, outcome in fetched.outcomes.items():
            after = self._window.pop(slot)  # it goes to the end, so that small fetches take turns
            if not isinstance(outcome, Page):
                assert isinstance(outcome, Failed)
                has_failed = True
                self._window[slot] = after
                since = self._failing_since.setdefault(slot, started_at)
                self._warn(since, f"slot {slot}: {outcome.detail}")
                continue
            self._failing_since.pop(slot, None)
            for key, record in zip(outcome.keys, outcome.records, strict=True):
                queue.put(State(key, record))
                self._sequences[slot][key] = unpack_version(record_version(record)).sequence
            if outcome.more:
                self._window[slot] = outcome.keys[-1] if outcome.keys else after
            else:
                completed[slot] = self.pending.pop(slot)
                # A token from among the next slots' keys must not fetch this slot again.
                queue.put(SlotProgress(slot, completed[slot]))
        if has_failed:
            self._retry_at = now + FETCH_RETRY_S * self._core.chance.random()
        if not fetched.has_broken:
            self._divisor = max(self._divisor // 2, 1)
        elif has_failed:
            self._divisor = min(self._divisor * SHRINK_FACTOR, WINDOW_SLOTS)
        return completed

    def unseen(self, slot: int, sequence: int, changes: list[Change]) -> list[Change]:
        """Return the changes of an operation that the fetched keys do not reflect."""
        fetched = self._sequences.get(slot)
        if not fetched:
            return changes
        return [(key, record) for key, record in changes if sequence > fetched.get(key, 0)]

    def forget(self, slot: int) -> None:
        """Discard the fetched keys of a slot whose subscription has caught up with them."""
        self._sequences.pop(slot, None)

    def _warn(self, since: float, cause: str) -> None:
        warn_of_delay(self._core, self._prefix, Delay.FETCHING, since, cause)


def _fetch(core: ClientCore, scans: list[Operation], slots: list[int]) -> Flow[Fetched]:
    """Execute the scans. Retries end after `FETCH_RETRY_S`, but an arriving answer is awaited."""
    flow = core.execute(scans, slots, core.now() + FETCH_RETRY_S)
    has_broken = False
    try:
        step = next(flow)
        while True:
            if isinstance(step, Exchange):
                step = Exchange(step.sends, core.now() + TRANSFER_TIMEOUT_S)
            replies = yield step
            has_broken |= any(isinstance(reply, Broken | TimedOut) for reply in replies)
            step = flow.send(replies)
    except StopIteration as stop:
        return Fetched(dict(zip(slots, stop.value, strict=True)), has_broken)
