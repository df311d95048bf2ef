"""The decisions of a watch on a simulated clock: which nodes it asks, and how it uses the
answers."""

from itertools import pairwise
from typing import Any

import msgpack
import pytest
from msgspec.structs import replace

from kvstore.client.core import ClientCore
from kvstore.client.delays import QUIET_S, REPEAT_S
from kvstore.client.exchange import Arrival, Exchange, LinkLost, Listen
from kvstore.client.watch.queue import KeyChange, Reset, State
from kvstore.client.watch.resets import AwaitFetch
from kvstore.client.watch.session import BACKLOG_BYTES_MAX, HEARTBEAT_TIMEOUT_S, WatchSession
from kvstore.cluster.ballot import Ballot
from kvstore.cluster.operations import Code, Failed, Page
from kvstore.cluster.records import encode_record, pack_version
from kvstore.cluster.replication.changes import WatchState
from kvstore.errors import Overloaded, SlotsMissing, SlowWatcher, Unavailable
from kvstore.wire.protocol import (
    FROM_NOW,
    Response,
    RouteNode,
    RouteQuery,
    Routes,
    SlotChanged,
    SlotTold,
    Watch,
    Watched,
)
from tests.support.client_bench import FixedRandom

SLOTS = 4
NODES = ("n1:1", "n2:2", "n3:3")
PRIMARIES = (0, 1, 2, 0)
"""Of each slot, by the routing table."""


class Cluster:
    """Records the requests of a watch, and delivers the answers of the test."""

    def __init__(
        self, prefix: bytes = b"k", resume: str | None = None, *, skips: bool = False
    ) -> None:
        self.now = 100.0
        self.core = ClientCore([NODES[0]], now=lambda: self.now, chance=FixedRandom())
        self.core.table.load(self.routes(), self.now)
        self.session = WatchSession(self.core, prefix, resume, skips=skips)
        self.asked: list[tuple[str, list[int], list[int]]] = []
        """Node, slots and their positions in each request since the last check."""
        self.dropped: list[str] = []
        self.routes_asked = 0
        self.waits = 0
        """Number of waits for an answer."""
        self.pages: dict[int, Page | Failed] = {}
        self.inbox: list[Arrival] = []

    @staticmethod
    def routes() -> Routes:
        nodes = [RouteNode(at + 1, f"n{at + 1}", a, "", "", "alive") for at, a in enumerate(NODES)]
        primaries = b"".join(at.to_bytes(2, "big") for at in PRIMARIES)
        return Routes(
            0, "c1", "test", 1, SLOTS, nodes, primaries, bytes(20 * SLOTS), readable=(b"",)
        )

    def run(self, flow: Any) -> Any:
        """Drive a flow; if nothing arrives, time passes to the deadline."""
        try:
            step = next(flow)
            while True:
                if isinstance(step, Listen):
                    step = flow.send(self._listen(step))
                elif isinstance(step, Exchange):
                    step = flow.send([self._answer(send.frame) for send in step.sends])
                elif isinstance(step, AwaitFetch):
                    step = flow.send(self.run(step.flow))
                else:
                    self.now += step.seconds
                    step = flow.send([])
        except StopIteration as stop:
            return stop.value

    def _listen(self, step: Listen) -> list[Arrival]:
        self.waits += 1
        assert self.waits < 100_000, "the flow repeats waits that end at once"
        self.dropped += step.drops
        for address, frame in step.sends:
            if isinstance(frame, Watch):
                self.asked.append((address, frame.slots, frame.after))
            else:
                self.routes_asked += isinstance(frame, RouteQuery)
        heard, self.inbox = self.inbox, []
        if not heard:
            self.now = max(self.now, step.deadline)
        return heard

    def _answer(self, frame: Any) -> Response | Routes:
        if isinstance(frame, RouteQuery):
            return self.routes()
        return Response(frame.id, [self.pages[op.slot] for op in frame.ops], {})

    def hears(self, address: str, *items: SlotChanged | SlotTold) -> None:
        self.inbox.append((address, Watched(list(items))))

    def loses(self, address: str, reason: str = "") -> None:
        self.inbox.append((address, LinkLost(reason, f"{address} is gone")))

    def begin(self, *, sequence: int = 5) -> Cluster:
        for slot, node in enumerate(PRIMARIES):
            self.hears(NODES[node], started(slot, sequence))
        self.run(self.session.begin(self.now + 5))
        self.asked.clear()
        return self

    def next(self, seconds: float = 0.0) -> Any:
        """Return the next item that arrives within this time."""
        return self.run(self.session.next_item(self.now + seconds))

    def behind(self) -> dict[int, int]:
        """The position after which each slot was requested."""
        return {
            slot: after
            for _, slots, afters in self.asked
            for slot, after in zip(slots, afters, strict=True)
        }

    def pump(self) -> None:
        """Handle everything that has arrived."""
        assert self.next(1e-9) is None


def version(sequence: int) -> bytes:
    return pack_version(Ballot(1, 7), sequence)


def record(sequence: int, value: object = 0) -> bytes:
    return encode_record(version(sequence), msgpack.packb(value))


def started(slot: int, sequence: int) -> SlotTold:
    return SlotTold(slot, WatchState.STARTED, sequence, 0)


def moved(slot: int, leader: int = 0) -> SlotTold:
    return SlotTold(slot, WatchState.MOVED, 0, leader)


def changed(slot: int, sequence: int, *keys: bytes) -> SlotChanged:
    return SlotChanged(slot, version(sequence), [(key, record(sequence)) for key in keys])


def test_each_primary_is_asked_once_for_all_its_slots() -> None:
    c = Cluster()
    with pytest.raises(Unavailable, match="4 of 4 slots did not begin in time"):
        c.run(c.session.begin(c.now + 1))
    now = [FROM_NOW]
    assert c.asked == [(NODES[0], [0, 3], now * 2), (NODES[1], [1], now), (NODES[2], [2], now)]


def test_a_prefix_with_a_tag_asks_for_its_slot_alone() -> None:
    c = Cluster(b"{t}")
    with pytest.raises(Unavailable, match="1 of 1 slot "):
        c.run(c.session.begin(c.now + 1))
    assert [len(slots) for _, slots, _ in c.asked] == [1]


def test_a_moved_slot_is_resumed_at_its_new_leader_after_the_last_event() -> None:
    c = Cluster().begin()
    c.hears(NODES[0], changed(0, 6, b"k1"), moved(0, leader=3))
    assert c.next(1) == KeyChange(version(6), b"k1", record(6))
    c.pump()
    assert c.asked == [(NODES[2], [0], [6])]


def test_a_slot_without_a_leader_is_looked_for_at_all_nodes_with_growing_pauses() -> None:
    c = Cluster().begin()
    c.hears(NODES[1], moved(1))
    times, nodes = [], set()
    for _ in range(12):
        while not c.asked:
            for node in (0, 2):
                c.hears(NODES[node])
            c.next(0.002)
        ((address, slots, _),) = c.asked
        assert slots == [1]
        c.asked.clear()
        times.append(c.now)
        nodes.add(address)
        c.hears(address, moved(1))
        c.next(0.001)
    gaps = [after - before for before, after in pairwise(times)]
    assert gaps == sorted(gaps)
    assert 1 < gaps[-1] < 3.1
    assert nodes == set(NODES)
    assert c.routes_asked > 0


def test_a_lost_link_loses_nothing() -> None:
    c = Cluster().begin()
    c.hears(NODES[0], changed(0, 6, b"k1"))
    c.loses(NODES[0])
    c.hears(NODES[0], changed(0, 7, b"k2"))  # from the closed link
    assert c.next(1).key == b"k1"
    c.pump()
    assert c.behind() == {0: 6, 3: 5}
    assert NODES[0] not in {node for node, _, _ in c.asked}


def test_a_repeated_event_is_delivered_once() -> None:
    c = Cluster().begin()
    c.hears(NODES[0], changed(0, 6, b"k1"), changed(0, 6, b"k1"), changed(0, 5, b"k0"))
    assert c.next(1).key == b"k1"
    assert c.next(0.5) is None


def test_a_silent_node_is_left() -> None:
    c = Cluster().begin()
    while not c.dropped:
        for node in (0, 2):
            c.hears(NODES[node])
        c.next(0.1)
        assert c.now < 100 + HEARTBEAT_TIMEOUT_S + 1
    assert c.dropped == [NODES[1]]
    c.pump()
    ((address, slots, after),) = c.asked
    assert (address != NODES[1], slots, after) == (True, [1], [5])


def test_a_slow_caller_is_not_mistaken_for_a_silent_node() -> None:
    c = Cluster().begin()
    for _ in range(5):
        c.now += 10 * HEARTBEAT_TIMEOUT_S
        c.pump()
    assert c.dropped == []


def test_a_caller_that_never_waits_still_leaves_a_silent_node() -> None:
    c = Cluster().begin()
    while not c.dropped:
        c.now += 0.1
        for node in (0, 2):
            c.hears(NODES[node])
        assert c.next(0) is None
        assert c.now < 100 + HEARTBEAT_TIMEOUT_S + 1
    assert c.dropped == [NODES[1]]


def test_a_disconnected_watcher_gets_its_remaining_events_first() -> None:
    c = Cluster().begin()
    c.hears(NODES[0], changed(0, 6, b"k1", b"k2"))
    c.loses(NODES[0], "slow")
    assert [c.next(1).key, c.next(1).key] == [b"k1", b"k2"]
    with pytest.raises(SlowWatcher, match="n1:1 cut off"):
        c.next(1)


def test_a_too_old_position_brings_the_state_without_repeated_events() -> None:
    c = Cluster().begin()
    c.hears(NODES[1], SlotTold(1, WatchState.TOO_OLD, 400, 0))
    c.pages[1] = Page([b"k1", b"k2"], [record(390), record(402)], more=False)
    assert c.next(1) == Reset(frozenset({1}))
    assert [c.next(1), c.next(1)] == [State(b"k1", record(390)), State(b"k2", record(402))]
    c.pump()
    assert c.asked == [(NODES[1], [1], [400])]
    c.hears(
        NODES[1],
        changed(1, 401, b"k2"),  # the scan has seen a later change
        changed(1, 402, b"k2", b"k3"),
        changed(1, 403, b"k1"),
        started(1, 403),
        changed(1, 404, b"k2"),
    )
    for heard in ((b"k3", 402), (b"k1", 403), (b"k2", 404)):
        key = c.next(1).key
        c.session.queue.settle()
        assert (key, c.session.queue.delivered[1]) == heard
    assert c.next(0.5) is None


def test_a_token_inside_a_reset_asks_for_all_keys_again() -> None:
    """A new primary may still know the changes after 5, but the caller has forgotten its keys."""
    c = Cluster().begin()
    c.hears(NODES[1], SlotTold(1, WatchState.TOO_OLD, 400, 0))
    c.pages[1] = Page([b"k1", b"k2"], [record(3), record(402)], more=False)
    for kind, sequence in (Reset, 0), (State, 0), (State, 400):
        assert type(c.next(1)) is kind
        again = Cluster(resume=c.session.token())
        with pytest.raises(Unavailable):
            again.run(again.session.begin(again.now + 1))
        assert again.behind() == {0: 5, 1: sequence, 2: 5, 3: 5}


def test_a_token_inside_a_reset_does_not_ask_again_for_a_delivered_slot() -> None:
    c = Cluster().begin()
    for slot in (1, 2):
        c.hears(NODES[slot], SlotTold(slot, WatchState.TOO_OLD, 400, 0))
        c.pages[slot] = Page([b"k%d" % slot], [record(3)], more=False)
    assert [c.next(1), c.next(1)] == [Reset(frozenset({1, 2})), State(b"k1", record(3))]
    again = Cluster(resume=c.session.token())
    with pytest.raises(Unavailable):
        again.run(again.session.begin(again.now + 1))
    assert again.behind() == {0: 5, 1: 400, 2: 0, 3: 5}


def test_the_state_of_a_too_old_slot_waits_until_all_slots_answer() -> None:
    c = Cluster()
    c.hears(NODES[0], started(0, 5), started(3, 5))
    c.hears(NODES[1], SlotTold(1, WatchState.TOO_OLD, 400, 0))
    with pytest.raises(Unavailable):
        c.run(c.session.begin(c.now + 5))  # slot 2 does not answer


def test_a_state_of_many_pages_is_fetched_page_by_page() -> None:
    c = Cluster().begin()
    c.hears(NODES[1], SlotTold(1, WatchState.TOO_OLD, 400, 0))
    c.pages[1] = Page([b"k1"], [record(390)], more=True)
    assert c.next(1) == Reset(frozenset({1}))
    assert c.next(1) == State(b"k1", record(390))
    c.pages[1] = Page([], [], more=False)
    c.pump()
    c.pump()
    assert c.asked == [(NODES[1], [1], [400])]


def test_a_call_without_waiting_returns_the_events_that_are_there() -> None:
    c = Cluster().begin()
    c.hears(NODES[1], changed(1, 6, b"k"), SlotTold(1, WatchState.TOO_OLD, 400, 0))
    c.pages[1] = Page([b"k1"], [record(390)], more=False)
    assert [c.next(0).key, c.next(0), c.next(0)] == [
        b"k",
        Reset(frozenset({1})),
        State(b"k1", record(390)),
    ]
    assert c.next(0) is None


def test_there_is_a_token_however_early_the_first_event_came() -> None:
    c = Cluster()
    c.hears(NODES[0], started(0, 5), changed(0, 6, b"k"), changed(0, 7, b"k"), started(3, 5))
    c.hears(NODES[1], started(1, 5))
    c.hears(NODES[2], started(2, 7))
    c.run(c.session.begin(c.now + 5))
    assert c.next(1).key == b"k"
    again = Cluster(resume=c.session.token())
    with pytest.raises(Unavailable):
        again.run(again.session.begin(again.now + 1))
    assert again.behind() == {0: 6, 1: 5, 2: 7, 3: 5}


def test_a_token_covers_only_delivered_events() -> None:
    c = Cluster().begin()
    c.hears(NODES[0], changed(0, 6, b"k1", b"k2"), changed(3, 9, b"k3"), changed(0, 70))
    c.next(1)
    token = c.session.token()
    again = Cluster(resume=token).begin()
    again.hears(NODES[0], changed(0, 6, b"k1", b"k2"), changed(3, 9, b"k3"))
    assert [again.next(1).key, again.next(1).key] == [b"k2", b"k3"]
    assert [c.next(1).key, c.next(1).key] == [b"k2", b"k3"]
    assert c.session.queue.delivered[0] == 6
    c.session.token()
    assert c.session.queue.delivered[0] == 70


def resumed(present: dict[int, int], *, skips: bool = False) -> Cluster:
    """Return a watch that resumes at 5, and whose probe finds these slots at these sequences."""
    c = Cluster(resume=Cluster().begin().session.token(), skips=skips)
    for slot, sequence in present.items():
        c.hears(NODES[PRIMARIES[slot]], started(slot, sequence))
    return c


def probed() -> Cluster:
    c = resumed(dict.fromkeys(range(SLOTS), 9))
    c.run(c.session.probe(c.now + 1))
    c.asked.clear()
    return c


def test_a_probe_asks_for_no_backlog_and_moves_no_position() -> None:
    c = resumed(dict.fromkeys(range(SLOTS), 9))
    c.hears(NODES[0], changed(0, 10, b"k"))
    c.run(c.session.probe(c.now + 1))
    assert c.behind() == dict.fromkeys(range(SLOTS), FROM_NOW)
    c.run(c.session.begin(c.now + 1))
    assert c.behind() == dict.fromkeys(range(SLOTS), 5)
    assert c.next() is None


def test_a_resumed_watch_begins_at_once_if_its_backlog_is_long() -> None:
    c = probed()
    c.hears(NODES[0], SlotChanged(0, version(6), [(b"k", record(6, bytes(BACKLOG_BYTES_MAX)))]))
    before = c.now
    c.run(c.session.begin(c.now + 1))
    assert c.now == before
    assert not c.session.missing_slots
    assert c.next().key == b"k"


@pytest.mark.parametrize("answer", [moved(2), started(2, 4)], ids=["stopped", "behind the token"])
def test_a_resumed_watch_names_its_missing_slots(answer: SlotTold) -> None:
    c = resumed({0: 9, 1: 9, 3: 9})
    c.hears(NODES[2], answer)
    with pytest.raises(SlotsMissing) as missing:
        c.run(c.session.probe(c.now + 1))
    assert missing.value.slots == {2}


def test_a_slot_whose_backlog_is_refused_is_missing() -> None:
    c = probed()
    c.hears(NODES[2], moved(2, leader=3))
    with pytest.raises(SlotsMissing) as missing:
        c.run(c.session.begin(c.now + 1))
    assert missing.value.slots == {2}


def test_a_resumed_watch_that_skips_a_slot_has_subscribed_to_the_others() -> None:
    c = resumed({0: 9, 1: 9, 3: 9}, skips=True)
    c.hears(NODES[2], moved(2))
    deadline = c.now + 1
    c.run(c.session.probe(deadline))
    c.hears(NODES[0], started(0, 9), started(3, 9))
    c.hears(NODES[1], started(1, 9))
    c.run(c.session.begin(deadline))
    assert not c.inbox
    assert c.now == deadline
    assert c.session.missing_slots == {2}


def test_the_limit_of_watches_may_be_reached_after_the_probe() -> None:
    c = probed()
    c.loses(NODES[2], "watches")
    with pytest.raises(Overloaded):
        c.run(c.session.begin(c.now + 1))


def refuse_for(c: Cluster, seconds: float) -> None:
    """Let time pass, in which no node serves the slots that the watch asks for."""
    until = c.now + seconds
    while c.now < until:
        for address in NODES:
            c.hears(address)
        for address, slots, _ in c.asked:
            c.hears(address, *map(moved, slots))
        c.asked.clear()
        c.next(0.1)


def test_a_slot_that_cannot_be_subscribed_to_is_logged_now_and_then(caplog) -> None:
    c = Cluster().begin()
    c.hears(NODES[1], moved(1))
    refuse_for(c, QUIET_S - 1)
    assert caplog.messages == []
    refuse_for(c, REPEAT_S)
    (message,) = caplog.messages
    assert "trying to subscribe" in message
    assert "slot 1" in message
    refuse_for(c, REPEAT_S)
    assert len(caplog.messages) == 2


def test_the_warning_names_the_failed_primary_and_not_the_nodes_that_point_to_it(caplog) -> None:
    c = Cluster().begin()
    c.loses(NODES[1])
    while not caplog.messages:
        for address in (NODES[0], NODES[2]):
            c.hears(address)
        for address, _, _ in c.asked:
            if address == NODES[1]:
                c.loses(address)
            else:
                c.hears(address, moved(1, leader=2))
        c.asked.clear()
        c.next(0.1)
    assert caplog.messages[0].endswith(f"slot 1: {NODES[1]} is gone")


def test_short_interruptions_do_not_add_up_to_a_warning(caplog) -> None:
    c = Cluster().begin()
    for old, new in pairwise([1, 2, 0, 1]):
        c.hears(NODES[old], moved(1, leader=new + 1))
        c.next(0.1)
        assert c.asked.pop() == (NODES[new], [1], [5])
        c.hears(NODES[new], started(1, 5))
        refuse_for(c, QUIET_S)
    assert caplog.messages == []


def test_a_fetch_that_keeps_failing_is_logged_and_goes_on(caplog) -> None:
    c = Cluster().begin()
    c.hears(NODES[1], SlotTold(1, WatchState.TOO_OLD, 400, 0))
    c.pages[1] = Failed(Code.UNAVAILABLE, "no quorum")
    refuse_for(c, 3 * QUIET_S)
    (message,) = [each for each in caplog.messages if each.startswith("watch")]
    assert "after a reset" in message
    assert "slot 1: no quorum" in message
    c.pages[1] = Page([b"k1"], [record(390)], more=False)
    assert c.next(HEARTBEAT_TIMEOUT_S) == State(b"k1", record(390))


def test_a_primary_that_answers_after_its_relay_was_refused_is_asked_again() -> None:
    cluster = Cluster()
    for _ in range(4):
        cluster.core.table.note_failure(NODES[1], cluster.now, silent=True)
    late = []

    def listen(step):
        """Each node serves its own slots, and relays none. Routes arrive after other answers."""
        heard = []
        for address, frame in step.sends:
            if isinstance(frame, RouteQuery):
                late.append((address, replace(cluster.routes(), id=frame.id)))
                continue
            for slot in frame.slots:
                leads = NODES[PRIMARIES[slot]] == address
                state = WatchState.STARTED if leads else WatchState.MOVED
                heard.append((address, Watched([SlotTold(slot, state, 0, PRIMARIES[slot] + 1)])))
        if heard or late:
            return heard or [late.pop()]
        cluster.now = min(step.deadline, cluster.now + 1)
        return [(address, Watched([])) for address in (NODES[0], NODES[2])]

    cluster._listen = listen
    cluster.run(cluster.session.begin(cluster.now + 60))
    assert not cluster.session.missing_slots
