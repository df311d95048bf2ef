"""Removes the names of deleted keys from this node's key logs, for `kvstore compact` (rule 20).

A key log names each key that was written, and an idle slot would keep its entries for ever. A node
cannot change its log alone, because replicas at equal positions have equal logs. So it finds the
last *old* delete in each log, and asks the slot's primary to remove the entries up to it.

Many rules rely on a log having at least the length of a short one. So the primary first *pads* the
log with operations that change nothing, and then trims it as the budget would. No other module
needs to know about erasing.

The requests have no answer. The node sees the result in its own logs, and repeats them until then.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from kvstore.cluster.ballot import NodeId, Position
from kvstore.cluster.replication import key_log
from kvstore.cluster.replication.context import Context
from kvstore.cluster.replication.key_log import LogEntry, decode_entry, log_begin, log_page
from kvstore.cluster.replication.messages import Erase
from kvstore.cluster.replication.quorum import is_quorum
from kvstore.cluster.replication.slot import Slot
from kvstore.cluster.replication.store import Damage
from kvstore.cluster.replication.writes import propose, trim_log

SEARCHED_BYTES_MAX = 524_288
"""Bytes of key logs that one tick searches: about 10,000 entries. It is checked between pages."""

LOG_READ_BYTES = 1_024
"""The fixed cost of reading a page, in the same unit."""

REQUESTS_MAX = 4
"""Maximum number of unanswered requests. Each costs the primary up to 320 operations."""

RESEND_MS = 1_000

STALLED_MS = 10_000
"""The node gives up after this time without progress. The compaction that waits may be urgent."""


def is_old_delete(entry: LogEntry, unix_ms: int, age_ms: int) -> bool:
    """Return whether an entry may have deleted a key at least ``age_ms`` ago.

    That includes a delete without a date, or with one far in the future.
    """
    has_deleted = bool(entry.keys if entry.deleted is None else entry.deleted)
    return has_deleted and abs(unix_ms - entry.deleted_ms) >= age_ms


def on_erase(slot: Slot, request: Erase, ctx: Context) -> None:
    """On the primary, start the operations that remove the log's entries up to a sequence."""
    primary = slot.serving
    if primary is None or ctx.holds_writes or not is_quorum(ctx.reachable, slot.config):
        return
    if request.ballot != primary.ballot:  # the sender's log may have diverged
        return
    if not slot.log_begin <= request.sequence <= primary.committed:
        return
    while log_begin(slot.sequence) <= request.sequence:  # R20: never shorter than a short log
        propose(slot, primary, client=0, number=0, changes=[], result=None, ctx=ctx)
    if slot.log_begin <= request.sequence:
        trim_log(slot, primary, request.sequence + 1, ctx)


@dataclass(slots=True)
class _Search:
    """The progress of the erasure in one slot.

    Attributes:
        end: The slot's position when the search began. Later entries are not searched.
        searched_to: The last sequence that was searched.
        last_delete: The sequence of the last old delete that was found; 0 for none.
        last_undated: The sequence of the last delete whose age is unknown; 0 for none.
        resend_at_ms: Until when the last request counts as unanswered.
    """

    end: Position
    searched_to: int = 0
    last_delete: int = 0
    last_undated: int = 0
    resend_at_ms: int = 0


class Erasure:
    """Gets the old deletes out of the key logs of all slots of which this node has a copy."""

    def __init__(self, slots: Sequence[Slot | None], ctx: Context) -> None:
        self._slots = slots
        self._ctx = ctx
        self._searches: dict[int, _Search] = {}
        """The unfinished slots. The one with the newest request is last."""
        self._progress_ms = 0
        self._room_bytes = 0
        self._noted: dict[int, Position] = {}
        """The positions of the slots at `_noted_ms`."""
        self._noted_ms: int | None = None
        self._aged: dict[int, Position] = {}
        """Positions that the slots had at least the age limit ago, by the monotonic clock."""
        self.has_clients = True
        """False while a closed store is compacted. An undated delete then counts as old."""
        self.failed_slots = 0
        """The number of logs that may have kept old deletes in the last erasure."""
        self.undated_slots = 0
        """The number of logs that have kept deletes of unknown age in the last erasure."""

    @property
    def is_running(self) -> bool:
        """Whether an erasure has started and not ended."""
        return bool(self._searches)

    def start(self) -> None:
        """Start an erasure, or restart the one that is running."""
        self._searches = {
            slot.number: _Search(slot.position)
            for slot in self._slots
            if slot is not None and slot.number != self._ctx.system_slot
        }
        self._progress_ms = self._ctx.now_ms
        self.failed_slots = 0
        self.undated_slots = 0

    def tick(self) -> None:
        """Do a bounded step of a running erasure."""
        now_ms = self._ctx.now_ms
        age_ms = self._ctx.retention.age_ms_max
        if age_ms and (self._noted_ms is None or now_ms - self._noted_ms >= age_ms):
            self._aged, self._noted_ms = self._noted, now_ms
            self._noted = {slot.number: slot.position for slot in self._slots if slot is not None}
        if not self._searches:
            return
        self._room_bytes = SEARCHED_BYTES_MAX
        due = [slot for number in [*self._searches] if (slot := self._advance(number)) is not None]
        unanswered = sum(search.resend_at_ms > now_ms for search in self._searches.values())
        for slot in due[: max(REQUESTS_MAX - unanswered, 0)]:
            self._request(slot)
        if now_ms - self._progress_ms >= STALLED_MS:
            self.failed_slots += len(self._searches)
            self._searches.clear()

    def _advance(self, number: int) -> Slot | None:
        """Continue or end the erasure in a slot. Return the slot if a request for it is due."""
        slot = self._slots[number]
        if slot is None or not slot.holds_state:
            self._end(number)
            return None
        if not self._ctx.unix_ms:  # R50: no delete has an age. R5 needs the recent entries.
            return None
        search = self._searches[number]
        if search.end.established != slot.established:  # R11 may have replaced searched entries
            search = self._searches[number] = _Search(slot.position)
        try:
            self._search(slot, search)
        except Damage:  # R18: the scrub finds it
            self._end(number, has_failed=True)
            return None
        if search.searched_to < search.end.sequence:
            return None
        if search.last_delete < slot.log_begin:
            self.undated_slots += search.last_undated >= slot.log_begin
            self._end(number)
        elif search.resend_at_ms <= self._ctx.now_ms and self._primary_of(slot) is not None:
            return slot
        return None

    def _search(self, slot: Slot, search: _Search) -> None:
        """Search the next pages of a log for old deletes, as far as this tick has room."""
        ctx = self._ctx
        while search.searched_to < search.end.sequence and self._room_bytes > 0:
            page = log_page(slot, search.searched_to, ctx.store, key_log.LOG_PAGE_BYTES)
            for sequence, raw in page:
                entry = decode_entry(raw)
                if not is_old_delete(entry, ctx.unix_ms, ctx.retention.age_ms_max):
                    continue
                if 0 < entry.deleted_ms <= ctx.unix_ms or self._has_aged(slot, sequence, entry):
                    search.last_delete = sequence
                else:
                    search.last_undated = sequence
            search.searched_to = page[-1][0] if page else search.end.sequence
            self._room_bytes -= LOG_READ_BYTES + sum([len(raw) for _, raw in page])
            self._progress_ms = ctx.now_ms

    def _has_aged(self, slot: Slot, sequence: int, entry: LogEntry) -> bool:
        """Return whether an entry is old whatever its date, so that R5 no longer needs it."""
        if not self.has_clients or not self._ctx.retention.age_ms_max:
            return True
        if (aged := self._aged.get(slot.number)) is None:
            return False
        ballot = entry.ballot_round, entry.ballot_node  # R11 may have replaced the noted entry
        return sequence <= aged.sequence and ballot <= aged.established

    def _primary_of(self, slot: Slot) -> NodeId | None:
        return self._ctx.me if slot.serving is not None else self._ctx.leaders.of(slot.number)

    def _request(self, slot: Slot) -> None:
        ctx = self._ctx
        search = self._searches.pop(slot.number)
        self._searches[slot.number] = search  # last, so that a stuck slot holds up no other
        search.resend_at_ms = ctx.now_ms + RESEND_MS
        request = Erase(slot.number, slot.established, search.last_delete)
        primary = self._primary_of(slot)
        if primary == ctx.me:
            on_erase(slot, request, ctx)
        elif primary is not None:
            ctx.out.send[primary].append(request)

    def _end(self, number: int, *, has_failed: bool = False) -> None:
        del self._searches[number]
        self.failed_slots += has_failed
        self._progress_ms = self._ctx.now_ms
