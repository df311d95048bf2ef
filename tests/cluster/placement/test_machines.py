"""Copies and voters go to different machines, after zones."""

from collections import Counter
from contextlib import suppress
from itertools import combinations
from random import Random

import pytest

from kvstore.cluster.placement.spread import Spread
from kvstore.cluster.topology.absence import Absences
from kvstore.cluster.topology.changes import (
    Away,
    Back,
    ByMachine,
    Join,
    Leave,
    Readdress,
    Replicate,
    Rezone,
    Stay,
    Together,
    Weigh,
    apply_change,
)
from kvstore.cluster.topology.codec import found_topology
from kvstore.cluster.topology.document import Node, Topology, TopologyError
from kvstore.cluster.topology.owners import is_spread_by_machine, owners_of
from kvstore.cluster.topology.system_slot import first_voters, voters
from tests.cluster.placement.test_assign import check, count_moves, loads

SLOTS = 64
HOUR_MS = 3_600_000


def node(number, host, zone="", weight=1.0):
    return Node(
        number, f"n{number}", f"{host}:{7000 + number}", f"{host}:{8000 + number}", zone, weight
    )


def cluster(hosts, zones=None, *, replicas=3, slot_count=SLOTS):
    """Found a cluster with one node for each entry of ``hosts``; ``zones`` maps hosts to zones."""
    nodes = [node(n, host, (zones or {}).get(host, "")) for n, host in enumerate(hosts, 1)]
    return found_topology("c1", "test", nodes, slot_count=slot_count, replicas=replicas)


def moved_to(topology, hosts):
    for number, host in enumerate(hosts, 1):
        new = node(number, host)
        topology = apply_change(topology, Readdress(new.name, new.address, new.http_address))
    return topology


def old_cluster(hosts):
    """Make a cluster whose table ignores machines, as those of earlier releases do."""
    return moved_to(cluster(["elsewhere"] * len(hosts)), hosts)


def machines(topology, ids):
    return "".join(sorted(topology.node(id_).machine for id_ in ids))


def layouts(topology):
    return {machines(topology, row) for row in owners_of(topology)}


def crowding(nodes):
    """Count the pairs that share a zone, and those that share a machine too."""
    pairs = [(one, other) for one, other in combinations(nodes, 2) if one.zone == other.zone]
    return len(pairs), sum(one.machine == other.machine for one, other in pairs)


def check_spread(topology):
    """Compare each slot with the best of all choices of owners."""
    check(topology)
    active = [node for node in topology.nodes if node.is_active]
    best = min(map(crowding, combinations(active, min(topology.replicas, len(active)))))
    assert {crowding(map(topology.node, row)) for row in set(owners_of(topology))} == {best}
    assert is_spread_by_machine(topology)


def random_node(chance, number):
    host = chance.choice("aaabbcde")
    zone = {"a": "x", "b": "y", "c": "y", "d": "x"}.get(host, chance.choice("xyz"))
    return node(number, host, zone, chance.choice([1.0, 1.0, 1.0, 0.001, 3.0, 1000.0]))


def random_cluster(chance):
    nodes = [random_node(chance, number) for number in range(1, chance.randint(2, 9))]
    if chance.random() < 0.4:
        nodes = [node(one.id, one.machine, "", one.weight) for one in nodes]
    slot_count, replicas = 2 ** chance.randint(0, 5), chance.randint(1, 5)
    return found_topology("c1", "test", nodes, slot_count=slot_count, replicas=replicas)


def test_the_rule_allows_exactly_the_best_choices_and_their_subsets():
    for seed in range(30):
        topology = random_cluster(Random(seed))
        copies = min(topology.replicas, len(topology.nodes))
        choices = {choice: crowding(choice) for choice in combinations(topology.nodes, copies)}
        best = [set(choice) for choice in choices if choices[choice] == min(choices.values())]
        spread = Spread(topology.nodes, copies)
        for size in range(1, copies + 1):
            for some in combinations(topology.nodes, size):
                expected = any(choice.issuperset(some) for choice in best)
                assert spread.allows(one.seat for one in some) == expected, seed


@pytest.mark.parametrize("seeds", [range(4), pytest.param(range(4, 100), marks=pytest.mark.long)])
def test_every_change_keeps_the_copies_spread_and_the_load_even(seeds):
    for seed in seeds:
        chance = Random(seed)
        topology = random_cluster(chance)
        check_spread(topology)
        for number in range(20, 28):
            name = chance.choice(topology.nodes).name
            changes = [
                *(Join(random_node(chance, number)), Join(random_node(chance, number), name)),
                *(Leave(name), Stay(name), Away(name), Back(name), Weigh(name, 2.0)),
                *(Rezone(name, chance.choice("xyz")), Replicate(chance.randint(1, 5))),
            ]
            with suppress(TopologyError):
                topology = apply_change(topology, chance.choice(changes))
            check_spread(topology)


@pytest.mark.parametrize(
    ("hosts", "zones", "expected"),
    [
        ("aaabbbccc", None, {"abc"}),
        ("aaaaaaaabc", None, {"abc"}),
        ("aaabbb", None, {"aab", "abb"}),
        ("aabbcc", {"a": "x", "b": "y", "c": "y"}, {"abc"}),
        ("aabbccdd", {"a": "x", "b": "x", "c": "y", "d": "z"}, {"acd", "bcd"}),
    ],
)
def test_copies_go_to_different_machines_after_zones(hosts, zones, expected):
    assert layouts(cluster(hosts, zones)) == expected


def test_unequal_machines_hold_by_their_nodes_up_to_one_copy_of_each_slot():
    held, led, _, _ = loads(cluster("aaaabbcd"))
    assert list(held.values()) == pytest.approx([16] * 4 + [32] * 4, abs=1)
    assert set(led.values()) == {SLOTS // 8}


@pytest.mark.parametrize(
    ("founders", "joiners"), [("abc", "aabbcc"), ("abc", "abcabc"), ("aaa", "bbbccc")]
)
def test_machines_join_node_by_node(founders, joiners):
    topology = cluster(founders)
    for number, host in enumerate(joiners, 4):
        before, topology = topology, apply_change(topology, Join(node(number, host)))
        check_spread(topology)
        if layouts(before) == {"abc"}:
            assert count_moves(before, topology) == loads(topology).held[number]
    assert layouts(topology) == {"abc"}
    assert list(loads(topology).held.values()) == pytest.approx([SLOTS / 3] * 9, abs=1.5)
    assert max(Counter(machines(topology, voters(topology))).values()) == 2


def test_a_further_node_is_in_the_zone_of_its_machine():
    topology = apply_change(cluster("abc", {"a": "x", "b": "y", "c": "z"}), Join(node(4, "a")))
    assert (topology.node(4).zone, layouts(topology)) == ("x", {"abc"})
    local = apply_change(cluster("aaa", {"a": "x"}), Join(node(4, "a")))
    assert local.node(4).zone == ""


@pytest.mark.parametrize(
    "spellings",
    [
        ("127.0.0.1", "localhost", "[::1]", "LocalHost", "[::ffff:7f00:1]"),
        ("db1.example", "DB1.Example"),
        ("[fd00::a]", "[FD00:0:0::A]"),
    ],
)
def test_spellings_of_a_host_are_one_machine(spellings):
    assert len({node(1, host).machine for host in spellings}) == 1
    assert node(1, spellings[0]).machine != node(1, "127.0.0.2").machine


def test_one_machine_is_placed_like_one_node_on_each_machine():
    local, separate = cluster("aaaaaa"), cluster("abcdef")
    assert (local.owners, voters(local)) == (separate.owners, voters(separate))


@pytest.mark.parametrize(
    ("hosts", "expected"), [("aaabbbccc", "aabbc"), ("aaaaaabc", "abc"), ("aaabbb", "aaabb")]
)
def test_no_machine_has_a_majority_of_the_voters_if_there_are_three(hosts, expected):
    topology = cluster(hosts)
    assert machines(topology, voters(topology)) == expected
    assert first_voters(topology) == (1, 2, 3, 4, 5), "founders of earlier releases choose these"


@pytest.mark.parametrize(
    "change", [Join(node(7, "a")), Join(node(7, "d"), "n1"), Leave("n1"), Away("n1")]
)
def test_changes_of_an_old_table_move_what_they_moved_without_machines(change):
    changed = apply_change(old_cluster("aabbcc"), change)
    expected = apply_change(cluster("uvwxyz"), change)
    assert (changed.owners, voters(changed)) == (expected.owners, voters(expected))


def test_an_old_table_is_spread_on_request_and_then_stays_so():
    old = old_cluster("aabbcc")
    assert not is_spread_by_machine(old)
    spread = apply_change(old, ByMachine())
    check_spread(spread)
    misplaced = sum(3 - len(set(machines(old, row))) for row in owners_of(old))
    assert misplaced <= count_moves(old, spread) <= 1.1 * misplaced
    assert apply_change(spread, ByMachine()) is spread
    assert layouts(apply_change(spread, Join(node(7, "a")))) == {"abc"}
    assert layouts(apply_change(old, Together((Weigh("n1", 2.0), ByMachine())))) == {"abc"}


def test_a_machine_gets_a_new_address_without_moving_data():
    topology = cluster("aaabbb")
    moved = moved_to(topology, "cccbbb")
    assert moved.owners == topology.owners
    assert is_spread_by_machine(moved)


def test_the_nodes_of_a_machine_leave_in_one_epoch():
    topology = cluster("aabbccdd")
    left = apply_change(topology, Together((Leave("n7"), Leave("n8"))))
    assert (left.epoch, layouts(left)) == (topology.epoch + 1, {"abc"})


def replaced_after_an_hour(topology: Topology, dead: set[int]) -> str | None:
    absences = Absences()
    absences.look(topology, dead, 0)
    found = absences.look(topology, dead, HOUR_MS)
    return found and found.name


@pytest.mark.parametrize(
    ("hosts", "dead", "expected"),
    [
        ("aaabbbccc", {1, 2, 3}, None),
        ("aaabbbccc", {1, 2}, "n1"),
        ("aaabbbccc", {1, 2, 3, 4}, "n4"),
        ("aabbccdd", {1, 2}, "n1"),
        ("abbcc", {1}, "n1"),
        ("aaaaa", {1, 2}, "n1"),
    ],
)
def test_a_machine_that_is_down_keeps_its_slots_if_too_few_are_left(hosts, dead, expected):
    assert replaced_after_an_hour(cluster(hosts, slot_count=8), dead) == expected
