"""Differences between routing tables: a client that applies them has the whole table."""

from collections.abc import Iterable
from itertools import count

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from kvstore.client.routing import RoutingTable
from kvstore.cluster.ballot import Ballot, Position
from kvstore.cluster.records import pack_version, unpack_version
from kvstore.cluster.replication.leaders import Leaders
from kvstore.cluster.topology.codec import found_topology
from kvstore.cluster.topology.document import Node, Topology
from kvstore.node.routing.route_table import POSITION_ADVANCE, RouteTable
from kvstore.wire.protocol import RouteQuery, Routes

SLOTS = 32
ME, N2, N3 = 1, 2, 3
ALIVE = dict.fromkeys((ME, N2, N3), "alive")


def topology(*ids: int, epoch: int = 1) -> Topology:
    nodes = [Node(n, f"n{n}", f"h{n}:1", f"h{n}:2") for n in ids]
    found = found_topology("c1", "test", nodes, slot_count=SLOTS)
    return msgspec.structs.replace(found, epoch=epoch)


class Site:
    """A node that publishes its table, and a client that follows it."""

    def __init__(self, source: int = 77) -> None:
        self.others = Leaders({N2, N3})
        self.table = RouteTable(ME, self.others, self.led_of, source)
        self.batches = count(1)
        self.client = RoutingTable(["h1:1"])
        self.led: dict[int, Position] = {}
        self.states = dict(ALIVE)
        self.topology = topology(ME, N2, N3)
        self.round = 0

    def lead(self, node: int, *slots: int) -> None:
        """Let a node take slots over with a new ballot."""
        self.round += 1
        position = Position(Ballot(self.round, node), 0)
        self.led = {n: p for n, p in self.led.items() if n not in slots}
        if node == ME:
            self.led |= dict.fromkeys(slots, position)
        led = [(slot, pack_version(*position)) for slot in slots]
        self.others.learn(node, led, (), complete=False)

    def led_of(self, slots: Iterable[int]) -> Iterable[tuple[int, bytes]]:
        return [(slot, pack_version(*self.led[slot])) for slot in slots if slot in self.led]

    def write(self, slot: int, operations: int) -> None:
        before = self.led[slot]
        self.led[slot] = Position(before.established, before.sequence + operations)

    def look(self) -> None:
        self.table.check_positions(next(self.batches))
        self.table.refresh(self.topology, self.states, 0)

    def ask(self, client: RoutingTable | None = None) -> Routes:
        """Let the client fetch what it needs."""
        self.look()
        return self.fetch(self.client if client is None else client)

    def fetch(self, client: RoutingTable) -> Routes:
        query: RouteQuery = client.query("h1:1", 1).frame  # type: ignore[assignment]
        routes = self.table.routes(query.source, query.since)
        client.load(routes, 0.0, "h1:1")
        return routes

    def check(self) -> None:
        """Assert that the client knows as much as one that fetches the whole table now."""
        fresh = RoutingTable(["h1:1"])
        fresh.load(self.table.routes(0, 0), 0.0)
        assert self.client.primaries == fresh.primaries
        assert set(self.client.addresses) == set(fresh.addresses)
        behind = [
            int.from_bytes(new, "big") - int.from_bytes(old, "big")
            for new, old in zip(fresh.positions, self.client.positions, strict=True)
        ]
        assert all(0 <= passed < POSITION_ADVANCE for passed in behind)
        assert all(
            position.sequence - unpack_version(fresh.positions[slot]).sequence >= 0
            for slot, position in self.led.items()
        ), "the table has only committed positions"


def started_site() -> Site:
    site = Site()
    site.lead(ME, *range(SLOTS // 2))
    site.lead(N2, *range(SLOTS // 2, SLOTS))
    assert site.ask().since == 0
    site.check()
    return site


def test_a_difference_holds_only_the_moved_slot() -> None:
    site = started_site()
    site.lead(N3, 5)
    routes = site.ask()
    assert (routes.since, routes.version) == (1, 2)
    assert (routes.slots, len(routes.positions), [n.id for n in routes.nodes]) == (
        b"\0\5",
        20,
        [N3],
    )
    assert site.client.primaries[5] == "h3:1"
    site.check()
    assert site.ask().slots == b"", "nothing new is an empty difference"


def test_versions_may_be_skipped() -> None:
    site = started_site()
    for slot in (3, 4, 3):
        site.lead(N3, slot)
        site.look()
    assert site.ask().slots == b"\0\3\0\4"
    site.check()


def test_a_difference_holds_the_epoch_even_if_nothing_else_changed() -> None:
    """A new pace, for example, only changes the epoch, and commands wait until they see it."""
    site = started_site()
    site.topology = topology(ME, N2, N3, epoch=2)
    routes = site.ask()
    assert (routes.epoch, routes.slots, routes.nodes) == (2, b"", [])
    assert site.table.routes(0, 0).epoch == 2
    site.check()


def test_a_removed_node_names_no_leader_for_its_own_slots() -> None:
    """Found by fuzzing: it raised an error, and its clients got no answer."""
    site = started_site()
    site.topology = topology(N2, N3, epoch=2)
    routes = site.ask()
    assert [node.id for node in routes.nodes] == [N2, N3]
    assert site.client.primaries[0] not in site.client.addresses
    assert site.client.primaries[SLOTS - 1] == "h2:1"
    site.check()


def test_a_dead_node_leads_no_slots_until_it_returns() -> None:
    site = started_site()
    site.lead(N3, 1, 2)
    site.ask()
    site.states[N3] = "dead"
    routes = site.ask()
    assert (routes.slots, routes.primaries) == (b"\0\1\0\2", b"\xff" * 4)
    assert [(n.id, n.state) for n in routes.nodes] == [(N3, "dead")]
    site.check()
    site.states[N3] = "alive"
    site.ask()
    assert site.client.primaries[1] == "h3:1"
    site.check()


def test_positions_are_sent_before_the_key_log_evicts_them() -> None:
    site = started_site()
    site.write(7, POSITION_ADVANCE - 1)
    assert site.ask().slots == b"", "a single write is not sent"
    site.write(7, 1)
    assert site.ask().slots == b"\0\7"
    site.check()


def test_the_whole_table_is_sent_where_a_difference_cannot_be() -> None:
    site = started_site()
    site.topology = topology(ME, N2, epoch=2)
    assert site.ask().since == 0, "a node is gone"
    site.check()
    assert site.ask().since > 0
    site.lead(N2, *range(SLOTS))
    assert site.ask().since == 0, "most slots have changed"
    again = Site(source=78)
    again.lead(N2, *range(SLOTS))
    again.look()
    assert again.fetch(site.client).since == 0, "a restarted process has new version numbers"


def test_a_difference_holds_the_address_of_a_new_node() -> None:
    site = started_site()
    site.topology = topology(ME, N2, N3, 9, epoch=2)
    routes = site.ask()
    assert (routes.since, routes.slots, [n.address for n in routes.nodes]) == (1, b"", ["h9:1"])
    assert "h9:1" in site.client.addresses
    site.client.learn_leads({4: 9})
    assert site.client.primaries[4] == "h9:1"


def test_a_difference_that_does_not_fit_is_left_alone_and_the_whole_table_fetched() -> None:
    site = started_site()
    site.lead(N3, 5)
    site.look()
    routes = site.table.routes(77, 1)
    before = list(site.client.primaries)
    for bad in (
        msgspec.structs.replace(routes, slots=b"\0\x20"),
        msgspec.structs.replace(routes, positions=b""),
        msgspec.structs.replace(routes, cluster_id="c2"),
        msgspec.structs.replace(routes, primaries=b"\0"),
    ):
        site.fetch(site.client)
        before = list(site.client.primaries)
        site.client.load(bad, 0.0, "h1:1")
        assert site.client.primaries == before
        assert site.fetch(site.client).since == 0


def test_a_refresh_checks_only_slots_with_news() -> None:
    """Regression: checking all slots blocked a node for 20 to 40 ms."""
    site = started_site()
    looked: list[int] = []
    led_of = site.table._led_of
    site.table._led_of = lambda slots: looked.extend(slots) or led_of(slots)  # type: ignore[func-returns-value]
    site.lead(N3, 5, 9)
    site.table.refresh(site.topology, site.states, 0)
    site.table.refresh(site.topology, site.states, 0)
    assert looked == [5, 9]


def test_a_leader_that_returns_to_the_topology_is_named_again() -> None:
    site = started_site()
    site.topology = topology(ME, N3, epoch=2)
    site.ask()
    site.lead(N2, 3)
    site.ask()
    assert site.client.primaries[3] not in site.client.addresses
    site.topology = topology(ME, N2, N3, epoch=3)
    site.ask()
    assert site.client.primaries[3] == site.client.primaries[SLOTS - 1] == "h2:1"
    site.check()


EVENTS = st.one_of(
    st.tuples(st.just("lead"), st.sampled_from([ME, N2, N3]), st.integers(0, SLOTS - 1)),
    st.tuples(st.just("state"), st.sampled_from([N2, N3]), st.sampled_from(["dead", "alive"])),
    st.tuples(st.just("write"), st.integers(0, SLOTS - 1), st.integers(1, 100)),
    st.tuples(st.just("look"), st.just(0), st.just(0)),
    st.tuples(st.just("ask"), st.just(0), st.just(0)),
)


@given(st.lists(EVENTS, max_size=40))
def test_differences_add_up_to_the_table(events: list[tuple[str, int, int]]) -> None:
    site = started_site()
    for kind, a, b in events:
        if kind == "lead":
            site.lead(a, b)
        elif kind == "state":
            site.states[a] = str(b)
        elif kind == "write" and a in site.led:
            site.write(a, b)
        elif kind == "look":
            site.look()
        elif kind == "ask":
            site.ask()
            site.check()
    site.ask()
    site.check()
