"""The slot's state machine under all orders of messages, fsyncs and crashes that hypothesis finds.

Messages arrive late, twice, in another order or never, and a crash keeps any prefix of the unsynced
batches. Clients only increment, and retry through any node. So a lost write, a repeated write and a
stale leader each leave a wrong number. Hypothesis reduces a failure to the few steps that matter,
which a random walk (`tests.simulation.walks.random_walk`) cannot do.
"""

from itertools import combinations, permutations

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from kvstore.cluster.operations import Incr, Number
from tests.support.core_harness import MEMBERS, ClientCall, Cluster

KEY = b"n"
ANY = st.sampled_from(MEMBERS)
LINK = st.sampled_from([*permutations(MEMBERS, 2)])


class Orders(RuleBasedStateMachine):
    """Three members of one slot, which node 1 leads at first."""

    def __init__(self) -> None:
        super().__init__()
        self.c = Cluster()
        self.asked: list[ClientCall] = []

    @rule(at=ANY)
    def count(self, at: int) -> None:
        self.asked.append(self.c.incr(at, KEY))

    @precondition(lambda self: self.asked)
    @rule(at=ANY, which=st.integers(0, 3))
    def count_again(self, at: int, which: int) -> None:
        self.c.retry(at, self.asked[-1 - which % len(self.asked)])

    @rule(link=LINK, place=st.integers(0, 5), doubled=st.booleans())
    def deliver(self, link: tuple[int, int], place: int, doubled: bool) -> None:
        wire = self.c.wire(*link)
        if wire:
            message = wire[place % len(wire)]
            if not doubled:
                wire.remove(message)
            self.c.inject(*link, message)

    @rule(link=LINK)
    def deliver_in_order(self, link: tuple[int, int]) -> None:
        self.c.deliver(*link)

    @rule(link=LINK)
    def lose_a_connection(self, link: tuple[int, int]) -> None:
        for a, b in (link, link[::-1]):
            self.c.drop(a, b)
            self.c.nodes[a].table.peer_down(b)
        for a, b in (link, link[::-1]):
            self.c.nodes[a].table.peer_up(b)
            self.c.nodes[a].end_tick()

    @rule(link=LINK)
    def doubt_and_take_over(self, link: tuple[int, int]) -> None:
        """Let one node take a living peer for dead; the peer may know nothing of it."""
        at, other = link
        self.c.nodes[at].table.peer_down(other)
        self.c.pass_time(10, nodes=(at,))

    @rule(at=ANY)
    def sync(self, at: int) -> None:
        self.c.sync(at)

    @rule()
    def come_to_rest(self) -> None:
        self.c.settle()

    @rule(at=ANY, keep=st.integers(0, 3))
    def crash(self, at: int, keep: int) -> None:
        self.c.crash(at, keep=keep)

    @rule(ms=st.sampled_from([10, 100, 1_000]))
    def pass_time(self, ms: int) -> None:
        self.c.pass_time(ms)

    @invariant()
    def equal_positions_mean_equal_content(self) -> None:
        for a, b in combinations(MEMBERS, 2):
            if self.c.position(a) == self.c.position(b):
                assert self.c.content(a) == self.c.content(b)

    def teardown(self) -> None:
        """Repair everything: each acknowledged increment must count, and none may count twice."""
        for a, b in permutations(MEMBERS, 2):
            self.c.drop(a, b)
        for me in MEMBERS:
            self.c.reconnect(me)
        self.c.calm_down()
        leaders = [me for me in MEMBERS if self.c.serves(me)]
        assert len(leaders) == 1
        assert self.c.content(1) == self.c.content(2) == self.c.content(3)
        logged = [entry.number for entry in self.c.log(1) if entry.keys]
        assert len(set(logged)) == len(logged)
        assert (self.c.value(1, KEY) or 0) == len(logged)
        for asked in self.asked:
            assert isinstance(asked.operation, Incr)
            numbers = {done.value for done in asked.answers if isinstance(done, Number)}
            assert len(numbers) <= 1
            assert not numbers or logged.index(asked.number) + 1 in numbers


TestOrders = pytest.mark.long(Orders.TestCase)
TestOrders.settings = settings(max_examples=40, stateful_step_count=40)
