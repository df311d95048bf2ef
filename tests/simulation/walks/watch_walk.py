"""Watchers in the random walk: across all failovers, they hear the complete history.

A watcher behaves like a client. It asks some node to start after what it heard last, and hears
changes in order. When the node crashes or hands the slot over, it asks another node. In the end
each must have heard every operation since it began, once and in order, and a copy built from these
changes must equal the slot.
"""

from collections import deque

from kvstore.cluster.records import record_version, unpack_version
from kvstore.cluster.replication.changes import SUPERSEDED, WatchState
from kvstore.cluster.replication.key_log import decode_entry
from kvstore.cluster.replication.outputs import CommittedChange, WatchNotice
from kvstore.cluster.replication.slot import Primary, Slot
from tests.simulation.runtime.process_loop import Violation
from tests.simulation.walks.busy_walk import BusyWorld
from tests.simulation.walks.random_walk import SLOT, SimNode


class Link:
    """A connection of a watcher to a node until that restarts; changes arrive with a delay."""

    def __init__(self, node: SimNode) -> None:
        self.node, self.epoch = node, node.epoch
        self.wire: deque[CommittedChange | WatchNotice] = deque()

    @property
    def is_broken(self) -> bool:
        return self.epoch != self.node.epoch


class Listener:
    """One watcher and everything that it heard."""

    def __init__(self) -> None:
        self.link: Link | None = None
        self.began: int | None = None
        self.position: int | None = None
        self.heard: list[CommittedChange] = []

    def hear(self, link: Link) -> None:
        """Handle one thing that arrived."""
        item = link.wire.popleft()
        if isinstance(item, CommittedChange):
            self.heard.append(item)
            self.position = unpack_version(item.version).sequence
            return
        if item.state is not WatchState.STARTED:
            self.link = None
        if item.state is WatchState.TOO_OLD:
            raise Violation("the key log reaches everything in a walk this short")
        if item.state is not WatchState.MOVED:
            if self.position is None:
                self.began = item.sequence
            elif self.position != item.sequence:
                raise Violation(f"heard up to {self.position}, told {item}")
            self.position = item.sequence


class WatchedWorld(BusyWorld):
    """The busy walk with watchers."""

    def __post_init__(self) -> None:
        self.listeners = [Listener() for _ in range(3)]
        super().__post_init__()

    def watched(self, node: SimNode, item: CommittedChange | WatchNotice) -> None:
        if isinstance(item, CommittedChange):
            self.invariants.tell(SLOT, item.version)
        watchers = item.watchers if isinstance(item, CommittedChange) else (item.watcher,)
        for link in watchers:
            link.wire.append(item)

    def ordinary_step(self, kind: str) -> None:
        if self.rng.random() < 0.25:
            self.watch_step(self.rng.choice(self.listeners))
        else:
            super().ordinary_step(kind)

    def watch_step(self, listener: Listener) -> None:
        link = listener.link
        if link is not None:
            if link.is_broken or self.rng.random() < 0.01:
                link.node.table.watches.stop(link, SLOT)
                listener.link = None
            elif link.wire:
                listener.hear(link)
            return
        leading = [n for n in self.nodes if isinstance(_slot(n).role, Primary)]
        node = self.rng.choice(leading if leading and self.rng.random() < 0.8 else self.nodes)
        listener.link = Link(node)
        node.table.watches.start(listener.link, SLOT, listener.position)

    def judge(self) -> None:
        super().judge()
        for _ in range(200):
            for node in self.nodes:
                node.end_tick()
            for listener in self.listeners:
                self.watch_step(listener)
        node = self.nodes[0]
        slot = _slot(node)
        log = [(at, decode_entry(raw)) for at, raw in node.store.log_entries(slot.prefix, 0)]
        records = dict(node.store.scan(slot.prefix, b"", 100))
        for listener in self.listeners:
            assert listener.began is not None
            heard = [
                (unpack_version(c.version).sequence, c.version[4:12], [key for key, _ in c.changes])
                for c in listener.heard
            ]
            wanted = [
                (at, entry.ballot_node.to_bytes(8, "big"), entry.keys)
                for at, entry in log
                if at > listener.began
            ]
            if heard != wanted:
                raise Violation(f"heard {heard}, not {wanted}")
            self.judge_mirror(listener, records)

    @staticmethod
    def judge_mirror(listener: Listener, records: dict[bytes, bytes]) -> None:
        mirror: dict[bytes, bytes | None] = {}
        for changed in listener.heard:
            for key, record in changed.changes:
                if record and record_version(record) != changed.version:
                    raise Violation(f"{changed} has another operation's record")
                mirror[key] = record
        for key, record in mirror.items():
            if record == SUPERSEDED:
                raise Violation(f"{key!r} was called superseded, and nothing followed")
            if record != records.get(key):
                raise Violation(f"the mirror of {key!r} is not what is stored")


def _slot(node: SimNode) -> Slot:
    slot = node.table.slots[SLOT]
    assert slot is not None
    return slot
