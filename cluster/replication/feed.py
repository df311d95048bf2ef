"""The uncommitted changes of a slot that has watchers.

Watchers receive a change when it is committed. Until then the slot's `Feed` keeps it.
"""

from collections import deque
from dataclasses import dataclass

from kvstore.cluster.large_values import is_hidden
from kvstore.cluster.replication.changes import Change, WatchState, size_bytes
from kvstore.cluster.replication.outputs import CommittedChange, Outputs, Watcher, WatchNotice


class FeedMemory:
    """Counts the memory that all watch feeds of a node use."""

    __slots__ = ("used_bytes",)

    def __init__(self) -> None:
        self.used_bytes = 0


@dataclass(slots=True)
class Joining:
    """The changes that a new watcher has missed, waiting to be sent to it.

    They are held until the slot has committed the operation with the sequence number ``goal``.
    """

    watcher: Watcher
    goal: int
    changed: list[CommittedChange]
    then: WatchNotice
    size_bytes: int

    def emit(self, out: Outputs) -> None:
        """Send a new watcher the changes that it missed, then the status of its watch."""
        out.watch_events += self.changed
        out.watch_events.append(self.then)


class Feed:
    """A slot's watchers and the changes that wait for their commit."""

    __slots__ = ("joining", "memory", "number", "pending", "watchers")

    def __init__(self, number: int, memory: FeedMemory) -> None:
        self.number = number
        self.memory = memory
        self.watchers: tuple[Watcher, ...] = ()
        """Replaced, never modified, because outputs of this tick may refer to it."""
        self.joining: list[Joining] = []
        """Watchers that wait for their missed changes, in the order of their requests. The goal of
        one that will be subscribed is never below an earlier goal."""
        self.pending: deque[tuple[int, list[Change], int]] = deque()
        """(sequence, changes, bytes), in order."""

    @property
    def is_idle(self) -> bool:
        """Return whether there are no watchers."""
        return not self.watchers and not self.joining

    @property
    def kept_bytes(self) -> int:
        """Return the size of the changes that this feed buffers."""
        pending = sum(size for _, _, size in self.pending)
        return pending + sum(joining.size_bytes for joining in self.joining)

    def add(self, sequence: int, changes: list[Change]) -> None:
        """Buffer the changes of a newly proposed operation until it is committed."""
        changes = [change for change in changes if not is_hidden(change[0])]
        size = size_bytes(changes)
        self.pending.append((sequence, changes, size))
        self.memory.used_bytes += size

    def join(self, joining: Joining, committed: int, out: Outputs) -> None:
        """Add a new watcher to this slot's change feed.

        The watcher first receives the changes that it has missed (`Joining`). They are held back
        until the slot's ``committed`` sequence number covers all of them.
        """
        self.joining.append(joining)
        self.memory.used_bytes += joining.size_bytes
        self._admit(committed, out)

    def release(self, committed: int, ballot: bytes, out: Outputs) -> None:
        """Send the slot's watchers the buffered changes up to sequence ``committed``, in order."""
        pending = self.pending
        while pending and pending[0][0] <= committed:
            sequence, changes, size = pending.popleft()
            self.memory.used_bytes -= size
            self._admit(sequence - 1, out)
            if self.watchers:
                version = ballot + sequence.to_bytes(8, "big")
                out.watch_events.append(
                    CommittedChange(self.watchers, self.number, version, changes)
                )
        self._admit(committed, out)

    def _admit(self, committed: int, out: Outputs) -> None:
        while self.joining and self.joining[0].goal <= committed:
            joining = self.joining.pop(0)
            self.memory.used_bytes -= joining.size_bytes
            joining.emit(out)
            if joining.then.state is WatchState.STARTED:
                self.watchers = (*self.watchers, joining.watcher)

    def leave(self, watcher: Watcher) -> None:
        """Remove a watcher from this feed."""
        if watcher in self.watchers:  # no loop in Python: there may be a thousand in each slot
            at = self.watchers.index(watcher)
            self.watchers = self.watchers[:at] + self.watchers[at + 1 :]
        gone = [joining for joining in self.joining if joining.watcher is watcher]
        self.memory.used_bytes -= sum(joining.size_bytes for joining in gone)
        self.joining = [joining for joining in self.joining if joining.watcher is not watcher]

    def end(self, out: Outputs) -> None:
        """End all watches of this slot, by sending `WatchState.MOVED` to each watcher.

        The watchers must then resume at the slot's current primary, or start again. Call this when
        this node no longer leads the slot, has no quorum for it, or buffers too many changes.
        """
        self.memory.used_bytes -= self.kept_bytes
        for watcher in (*self.watchers, *(joining.watcher for joining in self.joining)):
            out.watch_events.append(WatchNotice(watcher, self.number, WatchState.MOVED, 0))
        self.pending.clear()
        self.joining.clear()
        self.watchers = ()
