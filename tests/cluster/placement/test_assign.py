import os
import struct
import subprocess
import sys
from collections import Counter
from functools import cache
from itertools import combinations, pairwise
from math import ceil
from random import Random
from time import process_time
from typing import NamedTuple

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvstore.cluster.placement.assign import (
    LOAD_MAX,
    LOAD_MIN,
    PARTNERS_MAX,
    SEPARATION_MOVES_PER_SLOT,
    VIRTUAL_NODES_PER_SLOT,
)
from kvstore.cluster.placement.ring import Ring
from kvstore.cluster.placement.shares import fill, primary_shares, replica_shares
from kvstore.cluster.topology.changes import (
    Away,
    Back,
    Join,
    Lead,
    Leave,
    Readdress,
    Remove,
    Replicate,
    Rezone,
    Stay,
    TopologyChange,
    Weigh,
    apply_change,
)
from kvstore.cluster.topology.codec import decode_topology, encode_topology, found_topology
from kvstore.cluster.topology.document import (
    LEAVING,
    Node,
    Topology,
    TopologyError,
    with_changed_node,
)
from kvstore.cluster.topology.owners import assign_owners, owners_of

Owners = list[tuple[int, ...]]

LONG = pytest.mark.long


def node(number: int, zone: str = "", weight: float = 1.0) -> Node:
    return Node(number, f"n{number}", f"h{number}:1", f"h{number}:2", zone, weight)


@cache
def cluster(count: int, *, zones: int = 1, replicas: int = 3, slot_count: int = 4_096) -> Topology:
    nodes = [node(number, f"z{number % zones}") for number in range(1, count + 1)]
    return found_topology("c1", "test", nodes, slot_count=slot_count, replicas=replicas)


class Loads(NamedTuple):
    """Count what each active node holds and leads, and what it should, by id."""

    held: dict[int, int]
    led: dict[int, int]
    held_shares: dict[int, float]
    led_shares: dict[int, float]


def loads(topology: Topology) -> Loads:
    nodes = [node for node in topology.nodes if node.is_active]
    held_shares = replica_shares(nodes, topology.slot_count, min(topology.replicas, len(nodes)))
    by_seat = {node.seat: share for node, share in zip(nodes, held_shares, strict=True)}
    led_shares = primary_shares(nodes, topology.slot_count, by_seat).values()
    ids = [node.id for node in nodes]
    owners = owners_of(topology)
    held = Counter(owner for slot in owners for owner in slot)
    led = Counter(slot[0] for slot in owners)
    assert set(held) <= set(ids), "a leaving node owns no slots"
    return Loads(
        {id_: held[id_] for id_ in ids},
        {id_: led[id_] for id_ in ids},
        dict(zip(ids, held_shares, strict=True)),
        dict(zip(ids, led_shares, strict=True)),
    )


def count_moves(before: Topology, after: Topology) -> int:
    """Count the copies with new owners."""
    pairs = zip(owners_of(before), owners_of(after), strict=True)
    return sum(len({*new} - {*old}) for old, new in pairs)


def load_limit(share: float) -> float:
    return max(LOAD_MAX * share, ceil(share - 1e-6))


def check(topology: Topology) -> None:
    """Check that each slot has distinct owners in as many zones as possible, and that no node holds
    more than its limit.

    The limit holds for all weights and zones. The shares respect the zones, so they are a
    fractional flow from slots through zones to nodes, and then a whole flow exists in which no node
    has more than its share rounded up. `LOAD_MAX` is what placement tolerates to save moves.
    """
    zone_of = {node.id: node.zone for node in topology.nodes if node.is_active}
    zones = Counter(zone_of.values())
    wanted = min(topology.replicas, len(zone_of))
    owners = owners_of(topology)
    assert len(owners) == topology.slot_count
    for slot in owners:
        assert len(slot) == len(set(slot)) == wanted
        copies = Counter(zone_of[owner] for owner in slot)
        assert len(copies) == min(wanted, len(zones)), "a zone is unused while another has two"
        for zone, count in copies.items():
            for other, size in zones.items():
                assert count <= copies[other] + 1 or copies[other] == size, (zone, other)
        is_near = [zone_of[owner] == topology.primary_zone for owner in slot]
        assert not topology.primary_zone or is_near[:2] == sorted(is_near, reverse=True)[:2]
    held, _, shares, _ = loads(topology)
    assert sum(shares.values()) == pytest.approx(sum(held.values()))
    for id_, share in shares.items():
        assert held[id_] <= load_limit(share), (id_, share)


@st.composite
def topologies(draw: st.DrawFn) -> Topology:
    numbers = draw(st.lists(st.integers(1, 10_000), min_size=1, max_size=14, unique=True))
    zones = st.sampled_from("abcde"[: draw(st.integers(1, 5))])
    weights = draw(st.sampled_from([st.just(1.0), st.floats(0.5, 4.0), st.floats(0.001, 1_000.0)]))
    nodes = [node(number, draw(zones), draw(weights)) for number in numbers]
    slot_count = 2 ** draw(st.integers(0, 9))
    replicas = draw(st.integers(1, 7))
    return found_topology("c1", "test", nodes, slot_count=slot_count, replicas=replicas)


@given(topologies())
def test_any_cluster_is_founded_with_its_slots_spread(topology: Topology) -> None:
    check(topology)


def test_as_few_slots_as_nodes_are_spread_over_uneven_zones() -> None:
    nodes = [node(number, zone, 1.0) for number, zone in enumerate("baaaabab", 1)]
    topology = found_topology("c1", "test", nodes, slot_count=8, replicas=3)
    check(topology)
    assert set(loads(topology).held.values()) == {3}


def possible_loads(zones: str, slot_count: int, replicas: int) -> set[tuple[int, ...]]:
    """Return the copies of each node in all placements that use as many zones as possible."""
    rows = [
        row
        for row in combinations(range(len(zones)), replicas)
        if len({zones[index] for index in row}) == min(replicas, len(set(zones)))
    ]
    found = {(0,) * len(zones)}
    for _ in range(slot_count):
        found = {
            tuple(copies + (index in row) for index, copies in enumerate(held))
            for held in found
            for row in rows
        }
    return found


@pytest.mark.parametrize("zones", ["aaaab", "aaabb", "aabbc", "aaabc", "aabcd", "baaaab"])
@pytest.mark.parametrize("replicas", [2, 3])
def test_no_placement_has_a_lower_maximum_load(zones: str, replicas: int) -> None:
    nodes = [node(number, zone) for number, zone in enumerate(zones, 1)]
    topology = found_topology("c1", "test", nodes, slot_count=4, replicas=replicas)
    check(topology)
    held = tuple(loads(topology).held.values())
    possible = possible_loads(zones, 4, replicas)
    assert held in possible
    assert max(held) == min(map(max, possible))


def test_a_node_above_its_limit_keeps_its_slots_until_the_placement_changes() -> None:
    """Earlier releases could leave such a table. An upgrade must move no data."""
    table = struct.pack("<8H", 1, 1, 1, 1, 1, 2, 3, 4)
    uneven = msgspec.structs.replace(cluster(4, replicas=1, slot_count=8), owners=table)
    assert decode_topology(encode_topology(uneven)).owners == table
    assert apply_change(uneven, Readdress("n1", "new:1", "new:2")).owners == table
    check(apply_change(uneven, Join(node(5, "z0"))))


@given(topologies())
def test_any_cluster_can_keep_its_primaries_in_a_zone(topology: Topology) -> None:
    check(apply_change(topology, Lead(topology.nodes[0].zone)))


def test_a_node_gives_away_other_slots_if_its_last_ones_must_stay_in_its_zone() -> None:
    weights = 0.5, 1, 1, 1, 2, 2, 1, 3, 1, 1, 1, 2, 1
    nodes = list(map(node, range(1, 14), "acbaaaabacbaa", weights))
    check(found_topology("c1", "test", nodes, slot_count=16, replicas=7))


@pytest.mark.parametrize(
    ("count", "zones"),
    [
        (6, 2),
        pytest.param(3, 3, marks=LONG),
        pytest.param(12, 3, marks=LONG),
        pytest.param(10, 5, marks=LONG),
    ],
)
@pytest.mark.long
def test_primaries_move_into_a_zone_and_back_and_no_copy_moves(count: int, zones: int) -> None:
    before = cluster(count, zones=zones)
    after = apply_change(before, Lead("z1"))
    check(after)
    assert count_moves(before, after) == 0
    assert assign_owners(after) == after
    led = loads(after).led
    near = [led[node.id] for node in after.nodes if node.zone == "z1"]
    assert max(near) <= LOAD_MAX * min(near)
    again = apply_change(after, Lead(""))
    assert count_moves(after, again) == 0
    assert max(loads(again).led.values()) == ceil(4_096 / count)


@pytest.mark.long
def test_primaries_return_to_their_zone_with_its_only_node() -> None:
    away = apply_change(apply_change(cluster(4, zones=4), Lead("z1")), Away("n1"))
    assert max(loads(away).led.values()) == ceil(4_096 / 3)
    back = loads(apply_change(away, Back("n1")))
    assert back.led[1] == back.held[1]


@pytest.mark.parametrize(
    "zones",
    [3, pytest.param(1, marks=LONG), pytest.param(2, marks=LONG), pytest.param(5, marks=LONG)],
)
@pytest.mark.parametrize(
    "count", [1, 10, pytest.param(4, marks=LONG), pytest.param(100, marks=LONG)]
)
def test_a_second_assignment_changes_nothing(count: int, zones: int) -> None:
    topology = cluster(count, zones=zones)
    assert assign_owners(topology) == topology


def a_change(topology: Topology, random: Random) -> TopologyChange:
    name = random.choice(topology.nodes).name
    zone, weight = random.choice("abc"), random.choice((0.001, 0.5, 1.0, 4.0, 1_000.0))
    return random.choice(
        (
            Join(node(random.randrange(1, 10_000), zone, weight)),
            Join(node(random.randrange(1, 10_000), zone, weight), name),
            Leave(name),
            Stay(name),
            Remove(name, force=True),
            Away(name),
            Back(name),
            Weigh(name, weight),
            Rezone(name, zone),
            Lead(random.choice((zone, ""))),
            Replicate(random.randrange(1, 6)),
        )
    )


@pytest.mark.long
def test_slots_stay_spread_whatever_is_changed() -> None:
    random = Random(1)
    for _ in range(40):
        nodes = [node(number, random.choice("abc")) for number in range(1, random.randrange(2, 9))]
        topology = found_topology("c1", "test", nodes, slot_count=2 ** random.randrange(8))
        for _ in range(12):
            try:
                topology = apply_change(topology, a_change(topology, random))
            except TopologyError:
                continue
            check(topology)
            assert decode_topology(encode_topology(topology)) == topology


@pytest.mark.long
@pytest.mark.parametrize("gone", ["n1", "n3", "n5"])
def test_zones_of_unequal_size_are_assigned_quickly(gone: str) -> None:
    """It once took half a minute; a change of the topology has ten seconds in total."""
    zones = ("a", "a", "b", "b", "c", "c", "d")
    nodes = [node(number, zone) for number, zone in enumerate(zones, 1)]
    before = found_topology("c1", "test", nodes)
    begun_s = process_time()
    after = apply_change(before, Away(gone))
    assert process_time() - begun_s < 5.0
    check(after)


def test_a_seat_and_a_slot_with_the_same_number_are_different() -> None:
    """Regression: the search for free space ended before it began."""
    nodes = [node(4), node(101), node(103), node(106, "", 3.0)]
    held = loads(found_topology("c", "test", nodes, slot_count=8)).held
    assert held[106] == 8
    assert max(held.values()) <= 8
    assert sum(held.values()) == 24


def test_tiny_shares_do_not_add_up_to_a_slot() -> None:
    """Regression: the node that was asked to add the third such member exited."""
    light = found_topology(
        "c", "test", [node(1, "a", 0.001), node(2, "a", 0.001)], slot_count=1, replicas=1
    )
    assert owners_of(apply_change(light, Join(node(3, "b", 1_000.0)))) == [(3,)]


@pytest.mark.parametrize(("count", "replicas"), [(1, 3), (2, 3), (4, 7)])
def test_fewer_nodes_than_replicas_hold_all(count: int, replicas: int) -> None:
    topology = cluster(count, replicas=replicas, slot_count=256)
    everyone = {node.id for node in topology.nodes}
    assert all(set(owners) == everyone for owners in owners_of(topology))


@pytest.mark.parametrize("zones", [1, 3])
@pytest.mark.parametrize(
    "count", [3, 10, pytest.param(100, marks=LONG), pytest.param(1_000, marks=LONG)]
)
def test_copies_and_primaries_are_balanced(count: int, zones: int) -> None:
    held, led, held_shares, led_shares = loads(cluster(count, zones=zones))
    for id_ in held:
        assert held[id_] <= load_limit(held_shares[id_])
        assert led[id_] <= load_limit(led_shares[id_])


@pytest.mark.parametrize(
    "count",
    [
        4,
        pytest.param(30, marks=LONG),
        pytest.param(100, marks=LONG),
        pytest.param(1_000, marks=LONG),
    ],
)
@pytest.mark.long
def test_a_change_moves_few_more_slots_than_necessary(count: int) -> None:
    before = cluster(count, zones=3)
    joined = apply_change(before, Join(node(9_999, "z1")))
    assert count_moves(before, joined) <= 1.15 * loads(joined).held_shares[9_999]

    name = before.nodes[count // 2].name
    gone = before.nodes[count // 2].id
    assert count_moves(before, apply_change(before, Leave(name))) <= 1.15 * loads(before).held[gone]

    heavier = apply_change(before, Weigh(name, 2.0))
    old, new = loads(before).held_shares, loads(heavier).held_shares
    least = sum(max(0.0, new[id_] - old[id_]) for id_ in new)
    assert count_moves(before, heavier) <= 1.15 * least + 1


def partners(topology: Topology) -> dict[int, int]:
    """Count the nodes with which each node shares slots."""
    shared: dict[int, set[int]] = {node.id: set() for node in topology.nodes}
    for slot in owners_of(topology):
        for owner in slot:
            shared[owner] |= {*slot} - {owner}
    return {id_: len(others) for id_, others in shared.items()}


@pytest.mark.long
@pytest.mark.parametrize("zones", [1, 3])
def test_a_node_has_few_partners_in_a_large_cluster(zones: int) -> None:
    most = 2 * PARTNERS_MAX
    assert max(partners(cluster(60, zones=zones)).values()) <= most
    grown = cluster(20, zones=zones, slot_count=1_024)
    for number in range(21, 41):
        grown = apply_change(grown, Join(node(number, f"z{number % zones}")))
    assert max(partners(grown).values()) <= most
    check(grown)


@pytest.mark.long
def test_nodes_with_many_partners_part_as_nodes_come_and_go() -> None:
    """Earlier releases made nearly all nodes partners of each other."""
    count, slots = 30, 1_024
    rows = [(n % count, (n + 1 + n // count % 14) % count, (n + 15) % count) for n in range(slots)]
    seats = [seat + 1 for row in rows for seat in row]
    topology = msgspec.structs.replace(
        cluster(count, slot_count=slots), owners=struct.pack(f"<{len(seats)}H", *seats)
    )
    before, moved = sum(partners(topology).values()), 0
    assert before > 25 * count
    for number in range(31, 47):
        joined = apply_change(topology, Join(node(number, "z0")))
        moved = max(moved, count_moves(topology, joined))
        topology = apply_change(joined, Remove(f"n{number - 30}", force=True))
        check(topology)
    assert max(partners(topology).values()) <= 2 * PARTNERS_MAX
    assert moved <= 1.1 * (3 * slots / count + SEPARATION_MOVES_PER_SLOT * slots)


@pytest.mark.long
def test_a_node_that_returns_gets_its_former_slots() -> None:
    before = cluster(12, zones=3)
    for name in ("n1", "n7"):
        back = apply_change(apply_change(before, Leave(name)), Stay(name))
        assert count_moves(before, back) <= 0.05 * loads(before).held[int(name[1:])]


@pytest.mark.parametrize("count", [4, pytest.param(6, marks=LONG), pytest.param(10, marks=LONG)])
@pytest.mark.long
def test_the_work_of_a_dead_primary_is_spread_over_the_others(count: int) -> None:
    topology = apply_change(cluster(count - 1), Join(node(99)))
    for dead in topology.nodes:
        heirs = Counter(second for first, second, _ in owners_of(topology) if first == dead.id)
        assert max(heirs.values()) <= 1.35 * heirs.total() / (count - 1)


def test_a_node_that_joins_many_others_gets_its_share() -> None:
    joined = loads(apply_change(cluster(12, slot_count=256), Join(node(99, "z0"))))
    assert joined.held[99] >= LOAD_MIN * joined.held_shares[99]


def test_a_new_node_takes_the_slots_nearest_to_its_virtual_nodes() -> None:
    joined = apply_change(cluster(1, replicas=1, slot_count=64), Join(node(99, "z0")))
    ring = Ring({joined.nodes[-1].seat: VIRTUAL_NODES_PER_SLOT * 64 // 2}, 64)
    owners = owners_of(joined)
    assert {owners[slot] for slot in sorted(range(64), key=ring.distance)[:32]} == {(99,)}


def test_the_table_does_not_grow_with_every_node_that_left() -> None:
    """Regression: each node left its claim behind, so the table could outgrow the limit for
    decoding."""
    topology = cluster(30, replicas=2, slot_count=64)
    for gone in topology.nodes[:27]:
        topology = apply_change(topology, Leave(gone.name))
    assert len(topology.owners) <= 64 * 2 * (2 + 2)


@pytest.mark.long
def test_every_process_computes_the_same_owners() -> None:
    script = (
        "import sys; from kvstore.cluster.topology.owners import assign_owners;"
        "from kvstore.cluster.topology.codec import decode_topology;"
        "print(assign_owners(decode_topology(bytes.fromhex(sys.argv[1]))).owners.hex())"
    )
    heavier = with_changed_node(cluster(9, zones=3, slot_count=512), 1, weight=3.0)
    tables = {
        subprocess.run(
            [sys.executable, "-c", script, encode_topology(heavier).hex()],
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            check=True,
            text=True,
        ).stdout.strip()
        for seed in ("0", "1", "2")
    }
    assert tables == {assign_owners(heavier).owners.hex()}


BAD_TABLES = {
    "none": lambda table: b"",
    "half a row": lambda table: table[:-2],
    "nobody": lambda table: bytes(len(table)),
    "a stranger": lambda table: table[:-2] + b"\x09\x00",
    "one twice": lambda table: table[:2] + table[:2] + table[4:],
}


@pytest.mark.parametrize("spoil", BAD_TABLES.values(), ids=BAD_TABLES.keys())
def test_an_invalid_table_is_refused(spoil: object) -> None:
    topology = cluster(4, slot_count=8)
    assert callable(spoil)
    spoilt = msgspec.structs.replace(topology, owners=spoil(topology.owners))
    with pytest.raises(TopologyError, match="owner"):
        decode_topology(encode_topology(spoilt))


def test_two_nodes_on_one_seat_are_refused() -> None:
    first, *others = cluster(4, slot_count=8).nodes
    for seat, state in ((2, LEAVING), (0, "active")):
        nodes = (msgspec.structs.replace(first, seat=seat, state=state), *others)
        with pytest.raises(TopologyError, match="seat"):
            decode_topology(
                encode_topology(msgspec.structs.replace(cluster(4, slot_count=8), nodes=nodes))
            )


@given(
    st.lists(st.tuples(st.floats(0.001, 1e3), st.floats(0.0, 1e4)), min_size=1, max_size=20),
    st.floats(0.0, 1e4),
)
@example([(1.0, 0.0), (2.0, 5.0)], 5.0)
def test_fill_shares_out_all_it_can_at_one_level(
    vessels: list[tuple[float, float]], total: float
) -> None:
    weights, capacities = [weight for weight, _ in vessels], [brim for _, brim in vessels]
    shares = fill(weights, capacities, total)
    assert sum(shares) == pytest.approx(min(total, sum(capacities)))
    assert all(0 <= share <= brim for share, brim in zip(shares, capacities, strict=True))
    levels = sorted(
        share / weight
        for share, weight, brim in zip(shares, weights, capacities, strict=True)
        if share < brim
    )
    assert all(high == pytest.approx(low, abs=1e-6) for low, high in pairwise(levels))
