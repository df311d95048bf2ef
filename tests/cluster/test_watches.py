"""The events and notices that a watcher of a slot receives, also across failovers."""

from typing import Any

import msgpack
import msgspec
import pytest

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.operations import Atomic, Delete, Put
from kvstore.cluster.records import decode_record, unpack_version
from kvstore.cluster.replication import watches
from kvstore.cluster.replication.changes import SUPERSEDED, Change, WatchState
from kvstore.cluster.replication.messages import Accept, Ack
from kvstore.cluster.replication.outputs import CommittedChange, WatchNotice
from tests.support.cold_store import make_cold
from tests.support.core_harness import SLOT, Cluster

STARTED, MORE, TOO_OLD, MOVED = WatchState


class Watcher:
    """A watcher of one slot; watchers are compared by identity."""

    def __init__(self, c: Cluster, at: NodeId, after: int | None) -> None:
        self._cluster, self._at = c, at
        c.nodes[at].table.watches.start(self, SLOT, after)
        c.nodes[at].end_tick()

    def take_events(self) -> list[tuple[Any, Any]]:
        """Return ``(sequence, changes)`` or ``(state, sequence)``, in order, since the last
        call."""
        node = self._cluster.nodes[self._at]
        mine: list[tuple[Any, Any]] = []
        rest: list[CommittedChange | WatchNotice] = []
        for output in node.watched:
            if isinstance(output, WatchNotice) and output.watcher is self:
                mine.append((output.state, output.sequence))
            elif isinstance(output, CommittedChange) and self in output.watchers:
                sequence = unpack_version(output.version).sequence
                mine.append((sequence, [_plain(change) for change in output.changes]))
            else:
                rest.append(output)
        node.watched = rest
        return mine

    def stop(self) -> None:
        self._cluster.nodes[self._at].table.watches.stop(self, SLOT)
        self._cluster.nodes[self._at].end_tick()


def _plain(change: Change) -> tuple[bytes, object]:
    key, record = change
    if record is None:
        return key, "gone"
    if record == SUPERSEDED:
        return key, "superseded"
    return key, msgpack.unpackb(decode_record(record).value)


def test_a_watcher_receives_each_value_after_its_commit() -> None:
    c = Cluster()
    watcher = Watcher(c, 1, None)
    assert watcher.take_events() == [(STARTED, 0)]
    c.put(1, b"a", 1)
    c.put(1, b"a", 2)
    c.delete(1, b"a")
    assert watcher.take_events() == []
    c.settle()
    assert watcher.take_events() == [(1, [(b"a", 1)]), (2, [(b"a", 2)]), (3, [(b"a", "gone")])]


def test_deleting_an_absent_key_is_no_change() -> None:
    c = Cluster()
    watcher = Watcher(c, 1, None)
    c.delete(1, b"a")
    c.ask(1, Atomic([Put(b"b", msgspec.Raw(msgpack.packb(1))), Delete(b"a")]))
    c.settle()
    assert watcher.take_events() == [(STARTED, 0), (1, []), (2, [(b"b", 1)])]
    assert Watcher(c, 1, 0).take_events() == [(1, []), (2, [(b"b", 1)]), (STARTED, 2)]


def test_a_new_watch_begins_after_the_writes_in_flight() -> None:
    """So that each change is reported with its own value."""
    c = Cluster()
    c.put(1, b"a", 1)
    watcher = Watcher(c, 1, None)
    c.put(1, b"a", 2)
    assert watcher.take_events() == []
    c.settle()
    assert watcher.take_events() == [(STARTED, 1), (2, [(b"a", 2)])]


def test_a_resumed_watch_replays_changes_with_the_newest_values() -> None:
    c = Cluster()
    for number in range(3):
        c.put(1, b"a", number)
        c.put(1, b"b%d" % number, number)
    c.delete(1, b"b1")
    c.settle()
    assert Watcher(c, 1, 2).take_events() == [
        (3, [(b"a", "superseded")]),
        (4, [(b"b1", "superseded")]),
        (5, [(b"a", 2)]),
        (6, [(b"b2", 2)]),
        (7, [(b"b1", "gone")]),
        (STARTED, 7),
    ]


def test_no_change_is_called_superseded_by_one_that_may_be_lost() -> None:
    c = Cluster()
    c.put(1, b"a", "kept")
    c.settle()
    c.hold(1, 2)
    c.hold(1, 3)
    c.put(1, b"a", "lost")
    first = Watcher(c, 1, 0)
    assert first.take_events() == []
    c.crash(1)
    for other in (2, 3):
        c.drop(1, other)
    c.depose(1)
    assert c.value(2, b"a") == "kept"
    assert Watcher(c, 2, 0).take_events() == [(1, [(b"a", "kept")]), (STARTED, 1)]


def test_an_operation_on_several_keys_is_one_event() -> None:
    c = Cluster()
    put = Put(b"{t}a", msgspec.Raw(msgpack.packb(1)))
    c.put(1, b"{t}b", 0)
    watcher = Watcher(c, 1, None)
    c.ask(1, Atomic([put, Delete(b"{t}b")]))
    c.settle()
    assert watcher.take_events() == [(STARTED, 1), (2, [(b"{t}a", 1), (b"{t}b", "gone")])]


def test_a_watch_continues_after_its_last_event_through_a_failover() -> None:
    c = Cluster()
    watcher = Watcher(c, 1, None)
    c.put(1, b"a", 1)
    c.settle()
    c.put(1, b"b", 2)
    c.deliver(1, 2, Accept)
    c.deliver(1, 3, Accept)
    c.sync(2, 3)  # durable on a quorum; node 1 never hears of it
    assert watcher.take_events() == [(STARTED, 0), (1, [(b"a", 1)])]
    c.depose(1)
    later = Watcher(c, 2, 1)
    assert later.take_events() == [(2, [(b"b", 2)]), (STARTED, 2)]
    c.put(2, b"c", 3)
    c.settle()
    assert later.take_events() == [(3, [(b"c", 3)])]


def test_a_primary_that_steps_down_tells_its_watchers() -> None:
    c = Cluster()
    watcher = Watcher(c, 1, None)
    c.hold(1, 2)
    c.hold(1, 3)
    c.put(1, b"a", 1)
    joining = Watcher(c, 1, None)
    c.depose(1)
    c.reconnect(1)
    c.settle()
    assert watcher.take_events() == [(STARTED, 0), (MOVED, 0)]
    assert joining.take_events() == [(MOVED, 0)]
    assert Watcher(c, 3, None).take_events() == [(MOVED, 0)]  # serves nothing


def test_a_primary_that_is_behind_the_watcher_was_deposed() -> None:
    c = Cluster()
    c.depose(1)
    c.put(2, b"a", 1)
    c.settle()
    assert c.serves(1), "it has not heard yet"
    assert Watcher(c, 1, 1).take_events() == [(MOVED, 0)]


def test_a_primary_that_reaches_no_quorum_sends_its_watchers_away() -> None:
    c = Cluster()
    watcher = Watcher(c, 1, None)
    for other in (2, 3):
        c.nodes[1].table.peer_down(other)
    c.nodes[1].end_tick()
    assert watcher.take_events() == [(STARTED, 0), (MOVED, 0)]
    assert Watcher(c, 1, None).take_events() == [(MOVED, 0)]
    c.nodes[1].table.peer_up(2)
    assert Watcher(c, 1, None).take_events() == [(STARTED, 0)]


def test_a_position_before_the_key_log_is_too_old() -> None:
    c = Cluster()
    for number in range(10):
        c.put(1, b"a", number)
    c.trim_log(1)
    c.settle()
    newest = 11
    assert c.slot(1).log_begin == 5
    assert Watcher(c, 1, 3).take_events() == [(TOO_OLD, newest)]
    *changes, started = Watcher(c, 1, 4).take_events()
    assert [sequence for sequence, _ in changes] == [*range(5, newest + 1)]
    assert started == (STARTED, newest)
    assert Watcher(c, 1, newest).take_events() == [(STARTED, newest)]


@pytest.mark.parametrize("is_cold", [False, True])
def test_a_long_replay_comes_in_parts(monkeypatch: pytest.MonkeyPatch, is_cold: bool) -> None:
    c = Cluster()
    for number in range(10):
        c.put(1, b"k%d" % number, "x" * 300)
    c.settle()
    if is_cold:
        make_cold(c.nodes[1].store, wait_us=watches.REPLAY_WAIT_US // 3)
    else:
        monkeypatch.setattr(watches, "REPLAY_BYTES", 1_000)
    heard: list[int] = []
    after = 0
    for _ in range(10):
        *changes, (state, after) = Watcher(c, 1, after).take_events()
        heard += [sequence for sequence, _ in changes]
        assert 0 < len(changes) < 5
        if state is STARTED:
            break
        assert (state, after) == (MORE, heard[-1])
    assert heard == list(range(1, 11))


def test_the_memory_for_uncommitted_events_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    c = Cluster()
    watcher = Watcher(c, 1, None)
    monkeypatch.setattr(watches, "KEPT_BYTES_MAX", 5_000)
    for _ in range(4):
        c.put(1, b"a", "x" * 1_000)
    assert watcher.take_events() == [(STARTED, 0)]
    c.put(1, b"a", "x" * 1_000)
    assert watcher.take_events() == [(MOVED, 0)]
    assert c.primary(1).feed is None
    again = Watcher(c, 1, 0)
    c.settle()
    assert again.take_events()[-2:] == [(5, [(b"a", "x" * 1_000)]), (STARTED, 5)]


def test_a_slot_keeps_no_events_after_its_last_watcher() -> None:
    c = Cluster()
    one, two = Watcher(c, 1, None), Watcher(c, 1, None)
    one.stop()
    one.stop()
    c.put(1, b"a", 1)
    late = Watcher(c, 1, None)
    late.stop()
    c.settle()
    assert one.take_events() == [(STARTED, 0)]
    assert late.take_events() == []
    assert two.take_events() == [(STARTED, 0), (1, [(b"a", 1)])]
    two.stop()
    assert c.primary(1).feed is None


def test_a_doubled_acknowledgement_reports_a_change_once() -> None:
    c = Cluster()
    watcher = Watcher(c, 1, None)
    c.put(1, b"a", 1)
    c.settle()
    c.inject(2, 1, Ack(SLOT, c.primary(1).ballot, 1))
    assert watcher.take_events() == [(STARTED, 0), (1, [(b"a", 1)])]
