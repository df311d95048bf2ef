"""Watches: every committed operation of a slot, once and in commit order.

A *watcher* receives a slot's changes after a given sequence. While a slot has watchers, its primary
keeps uncommitted changes in a `Feed` and sends them when they commit. A slot without watchers pays
one check of an attribute for each write.

Watchers only learn committed sequences, and committed operations are the same in every later
ballot. So a sequence is enough to continue at any later primary: it replays what the watcher missed
from the key log. The key log has no values. The newest change of a key is sent with the present
record; older ones are sent as `SUPERSEDED`, and the change that replaced them follows in the same
order. A long log is read in pages. Then the version of the present record shows whether a later
page changes the key again.

This must also hold across a failover. So a watcher *joins* only when everything that was in flight
at its request has committed; otherwise a change might be called superseded by one that is lost
later. For the same reason a watcher that asks for changes "from now on" starts after everything in
flight, and so receives every change with its value.

If the key log does not reach back far enough, the answer is "too old", with the sequence to
continue from once the caller has read the present state. The answer is "moved" if this node does
not serve the slot, or cannot reach a quorum (another primary may have replaced it), or if the
watcher already knows more than this primary has committed, because then there is a newer primary.

Memory is bounded. If all slots together keep more than `KEPT_BYTES_MAX`, the watchers of the
fullest slots are told "moved" and continue from the key log.
"""

from collections.abc import Iterator, Sequence

from kvstore.cluster.ballot import Ballot
from kvstore.cluster.large_values import is_hidden
from kvstore.cluster.records import pack_version, record_version, unpack_version
from kvstore.cluster.replication.changes import SUPERSEDED, Change, WatchState, size_bytes
from kvstore.cluster.replication.context import Context
from kvstore.cluster.replication.feed import Feed, FeedMemory, Joining
from kvstore.cluster.replication.key_log import decode_entry, log_page
from kvstore.cluster.replication.outputs import CommittedChange, Watcher, WatchNotice
from kvstore.cluster.replication.quorum import is_quorum
from kvstore.cluster.replication.slot import Primary, Slot
from kvstore.cluster.replication.store import STEP_WAIT_US, Damage, check_intact

KEPT_BYTES_MAX = 64 * 1_048_576
"""Maximum size of the uncommitted changes that all slots together buffer for watchers."""

REPLAY_BYTES = 262_144
"""A replay pauses after this many bytes, so that a long key log fills neither a tick nor a
connection."""

REPLAY_WAIT_US = 4 * STEP_WAIT_US
"""A replay also pauses after waiting this long for records on disk. That is longer than for other
reads, because each part of a replay reads a page of the key log again."""


class Watches:
    """The watchers of all slots of a node."""

    def __init__(self, slots: Sequence[Slot | None], ctx: Context) -> None:
        self._slots = slots
        self._ctx = ctx
        self.memory = FeedMemory()

    def start(self, watcher: Watcher, number: int, after: int | None) -> int:
        """Subscribe a watcher to a slot's committed changes with sequence numbers above ``after``.

        The watcher is first sent the changes that it has missed, and then a `WatchNotice`. If these
        depend on uncommitted writes, sending is delayed until those commit. The state in the notice
        gives the outcome:

        - STARTED: the watcher is subscribed. The notice has the last sequence number sent.
        - MORE: only some of the missed changes were sent, and the watcher is not subscribed yet.
          Call this method again in a later tick, with the notice's sequence number as ``after``.
        - MOVED: this node cannot serve the slot now. The watcher is not subscribed.
        - TOO_OLD: the slot's log cannot supply the missed changes. The watcher is not subscribed.

        Args:
            watcher: The subscriber. It must not be watching this slot already.
            number: The slot's number.
            after: The last sequence number that the watcher has received; None for changes from
                now on.

        Returns:
            The approximate size in bytes of the missed changes that are sent to the watcher.
        """
        out = self._ctx.out
        slot = self._slots[number]
        primary = slot.serving if slot is not None else None
        if slot is None or primary is None or not is_quorum(self._ctx.reachable, slot.config):
            out.watch_events.append(WatchNotice(watcher, number, WatchState.MOVED, 0))
            return 0
        if after is None:
            joining = _joining(watcher, slot, [], slot.sequence, WatchState.STARTED, slot.sequence)
        elif after > primary.committed:  # there is a newer primary
            out.watch_events.append(WatchNotice(watcher, number, WatchState.MOVED, 0))
            return 0
        else:
            try:
                replayed = self._replay(watcher, slot, after)
            except Damage:  # R18: an undamaged copy is elsewhere, or will be here
                out.watch_events.append(WatchNotice(watcher, number, WatchState.MOVED, 0))
                return 0
            if replayed is None:
                notice = WatchNotice(watcher, number, WatchState.TOO_OLD, primary.committed)
                out.watch_events.append(notice)
                return 0
            joining = replayed
        if joining.then.state is not WatchState.STARTED and joining.goal <= primary.committed:
            joining.emit(out)
            return joining.size_bytes
        if primary.feed is None:
            primary.feed = Feed(number, self.memory)
        primary.feed.join(joining, primary.committed, out)
        return joining.size_bytes

    def stop(self, watcher: Watcher, number: int) -> None:
        """Remove a watcher from the slot. Does nothing if it is not watching the slot."""
        slot = self._slots[number]
        primary = slot.role if slot is not None else None
        if isinstance(primary, Primary) and primary.feed is not None:
            primary.feed.leave(watcher)
            if primary.feed.is_idle:
                self._close(primary)

    def end_without_quorum(self) -> None:
        """End the watches of slots without a quorum, because another node may already lead them."""
        for slot, primary in self._with_feeds():
            if not is_quorum(self._ctx.reachable, slot.config):
                self._close(primary)

    def limit_memory(self) -> None:
        """End the watches with the largest buffers until the total is within `KEPT_BYTES_MAX`."""
        if self.memory.used_bytes <= KEPT_BYTES_MAX:
            return
        fed = sorted((primary for _, primary in self._with_feeds()), key=_kept_bytes)
        while fed and self.memory.used_bytes > KEPT_BYTES_MAX:
            self._close(fed.pop())

    def _with_feeds(self) -> Iterator[tuple[Slot, Primary]]:
        for slot in self._slots:
            if slot is not None and isinstance(slot.role, Primary) and slot.role.feed is not None:
                yield slot, slot.role

    def _close(self, primary: Primary) -> None:
        assert primary.feed is not None
        primary.feed.end(self._ctx.out)
        primary.feed = None

    def _replay(self, watcher: Watcher, slot: Slot, after: int) -> Joining | None:
        """Collect from the slot's log the changes that a watcher has missed, or the first of them.

        These are the changes with a sequence number above ``after``, including uncommitted ones.
        The operation that reaches `REPLAY_BYTES` or `REPLAY_WAIT_US` is the last.

        Returns:
            None if the log does not reach back far enough, or if it has entries that were written
            by an older software release and do not say which keys were deleted.
        """
        if after + 1 < slot.log_begin:
            return None
        store = self._ctx.store
        entries = [(at, decode_entry(raw)) for at, raw in log_page(slot, after, store)]
        is_all = not entries or entries[-1][0] == slot.sequence
        newest = {key: at for at, entry in entries for key in entry.keys}
        changed: list[CommittedChange] = []
        size = 0
        last = after
        needs = 0 if is_all else slot.sequence
        until_us = store.waited_us() + REPLAY_WAIT_US
        for at, entry in entries:
            if not is_all and entry.deleted is None:  # an earlier release has written it
                return None
            deleted = {entry.keys[place] for place in entry.deleted or ()}
            changes: list[Change] = []
            for key in entry.keys:
                if is_hidden(key):
                    continue
                record = store.read(slot.prefix + key) if newest[key] == at else SUPERSEDED
                if record:
                    check_intact(key, record)
                if not is_all and _is_newer(record, at, is_deleted=key in deleted):
                    size = size + len(record or b"")
                    record = SUPERSEDED
                changes.append((key, record))
                needs = max(needs, newest[key])
            version = pack_version(Ballot(entry.ballot_round, entry.ballot_node), at)
            changed.append(CommittedChange((watcher,), slot.number, version, changes))
            size = size + size_bytes(changes)
            last = at
            if size > REPLAY_BYTES or store.waited_us() >= until_us:
                break
        state = WatchState.STARTED if last == slot.sequence else WatchState.MORE
        return _joining(watcher, slot, changed, max(last, needs), state, last)


def _is_newer(record: bytes | None, at: int, *, is_deleted: bool) -> bool:
    """Return whether a key has changed since the logged write with sequence number ``at``.

    ``record`` is the key's current record, or None if the key does not exist. ``is_deleted`` says
    whether the logged write deleted the key.
    """
    if not record:
        return not is_deleted
    return is_deleted or unpack_version(record_version(record)).sequence > at


def _joining(
    watcher: Watcher,
    slot: Slot,
    changed: list[CommittedChange],
    goal: int,
    state: WatchState,
    sequence: int,
) -> Joining:
    size = sum(size_bytes(one.changes) for one in changed)
    return Joining(watcher, goal, changed, WatchNotice(watcher, slot.number, state, sequence), size)


def _kept_bytes(primary: Primary) -> int:
    return 0 if primary.feed is None else primary.feed.kept_bytes
