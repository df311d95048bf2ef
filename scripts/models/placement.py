"""Print the tables on placement in the docs: balance, movement and time of several algorithms.

An algorithm is a function from a topology to the owners of each slot, the primary first. After a
change, the topology also holds the earlier owners; only ringkv's algorithm uses them. All
algorithms get the same clusters and the same changes: three joins, three leaves, and three doubled
weights.

Movement is shown for the worst of the three changes, as a multiple of the least possible: the fair
share of the new node, the slots of the leaving node, or the growth of the heavier node's share. All
randomness is seeded; only the CPU times (of one join) differ from run to run.
"""

from __future__ import annotations

import random
import sys
import time
from bisect import bisect_left
from collections import defaultdict
from heapq import nsmallest
from itertools import islice
from math import floor, log
from statistics import fmean
from typing import TYPE_CHECKING, NamedTuple

import mmh3

from kvstore.cluster.placement.assign import LOAD_MAX
from kvstore.cluster.placement.shares import primary_shares, replica_shares
from kvstore.cluster.topology.codec import found_topology
from kvstore.cluster.topology.document import (
    Node,
    Topology,
    with_changed_node,
    with_node,
    without_node,
)
from kvstore.cluster.topology.owners import assign_owners, owners_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

Owners = list[tuple[int, ...]]

RING_POINTS = 128


def ringkv(topology: Topology) -> Owners:
    """Place slots as the product does."""
    return owners_of(assign_owners(topology))


def rendezvous(topology: Topology) -> Owners:
    """Highest random weight (Thaler and Ravishankar, 1998), weights by Mosharaf's logarithm."""
    nodes = [(node.id, node.id.to_bytes(8, "big"), node.weight) for node in topology.nodes]
    owners = []
    for slot in range(topology.slot_count):
        scores = (
            (-log((mmh3.hash(name, slot, signed=False) + 0.5) / 2**32) / weight, id_)
            for id_, name, weight in nodes
        )
        owners.append(tuple(id_ for _, id_ in nsmallest(topology.replicas, scores)))
    return owners


def jump(topology: Topology) -> Owners:
    """Jump hash (Lamping and Veach, 2014) over the nodes by their age, without weights."""
    arrivals = sorted(topology.nodes, key=lambda node: int(node.name[1:]))
    owners = []
    for slot in range(topology.slot_count):
        chosen: dict[int, None] = {}
        attempt = 0
        while len(chosen) < topology.replicas:
            chosen[arrivals[_jump(slot, attempt, len(arrivals))].id] = None
            attempt += 1
        owners.append(tuple(chosen))
    return owners


def _jump(slot: int, attempt: int, buckets: int) -> int:
    key = mmh3.hash64(slot.to_bytes(8, "big"), attempt, signed=False)[0]
    bucket, following = -1, 0
    while following < buckets:
        bucket = following
        key = (key * 2862933555777941757 + 1) % 2**64
        following = floor((bucket + 1) * 2**31 / ((key >> 33) + 1))
    return bucket


def plain_ring(topology: Topology) -> Owners:
    """Karger's ring with 128 random points per unit of weight."""
    return [tuple(islice(walk, topology.replicas)) for walk in _ring_walks(topology)]


def bounded_ring(topology: Topology) -> Owners:
    """The same ring, but full nodes are skipped (Mirrokni et al., 2018). It ignores primaries."""
    shares = replica_shares(topology.nodes, topology.slot_count, topology.replicas)
    limits = {
        node.id: max(floor(share * LOAD_MAX), floor(share) + 1)
        for node, share in zip(topology.nodes, shares, strict=True)
    }
    owners = []
    for walk in _ring_walks(topology):
        candidates = list(islice((node for node in walk if limits[node] > 0), topology.replicas))
        for node in candidates:
            limits[node] -= 1
        owners.append(tuple(candidates))
    return owners


def _ring_walks(topology: Topology) -> Iterator[Iterator[int]]:
    points = sorted(
        (mmh3.hash64(node.id.to_bytes(8, "big"), index, signed=False)[0], node.id)
        for node in topology.nodes
        for index in range(round(RING_POINTS * node.weight))
    )
    for slot in range(topology.slot_count):
        token = mmh3.hash64(slot.to_bytes(8, "big"), 7, signed=False)[0]
        start = bisect_left(points, (token, 0))
        ahead = (points[at % len(points)][1] for at in range(start, start + len(points)))
        yield iter(_distinct(ahead))


def _distinct(nodes: Iterator[int]) -> Iterator[int]:
    seen: set[int] = set()
    for node in nodes:
        if node not in seen:
            seen.add(node)
            yield node


class Figures(NamedTuple):
    """One row: loads relative to fair shares, partners, movement relative to the least, seconds."""

    held: float
    led: float
    partners: float
    join: float
    leave: float
    weight: float
    seconds: float


def measure(algorithm: Callable[[Topology], Owners], topology: Topology) -> Figures:
    """Place the slots, make three changes of each kind, and compare."""
    before = algorithm(topology)
    held_shares = _shares(topology)
    by_seat = {node.seat: held_shares[node.id] for node in topology.nodes}
    led_shares = primary_shares(topology.nodes, topology.slot_count, by_seat).values()
    held = dict.fromkeys(held_shares, 0)
    led = dict.fromkeys(held_shares, 0)
    for owners in before:
        led[owners[0]] += 1
        for owner in owners:
            held[owner] += 1

    zones = sorted({node.zone for node in topology.nodes})
    joins, leaves, weights = [], [], []
    seconds = 0.0
    for change, place_of_change in enumerate((0.1, 0.5, 0.8)):
        node = topology.nodes[int(len(topology.nodes) * place_of_change)]
        newcomer = _node(10_000 + change, zones[change % len(zones)], 1.0, random.Random(change))
        joined = with_node(topology, newcomer)
        started = time.process_time()
        after = algorithm(joined)
        seconds = time.process_time() - started
        joins.append(_moves(before, after) / _shares(joined)[newcomer.id])
        if len(topology.nodes) > topology.replicas:
            smaller = without_node(topology, node.id)
            leaves.append(_moves(before, algorithm(smaller)) / held[node.id])
        heavier = with_changed_node(topology, node.id, weight=node.weight * 2)
        grown = (share - held_shares[id_] for id_, share in _shares(heavier).items())
        least = sum(max(0.0, growth) for growth in grown)
        if least > 1 and algorithm is not jump:
            weights.append(_moves(before, algorithm(heavier)) / least)
    return Figures(
        max(held[id_] / share for id_, share in held_shares.items()),
        max(led[id_] / share for id_, share in zip(held_shares, led_shares, strict=True)),
        mean_partners(before),
        max(joins),
        max(leaves, default=0.0),
        max(weights, default=0.0),
        seconds,
    )


def mean_partners(owners: Owners) -> float:
    """Return with how many other nodes a node shares slots, on average."""
    partners: defaultdict[int, set[int]] = defaultdict(set)
    for row in set(owners):
        for owner in row:
            partners[owner].update(row)
    return fmean(len(others) - 1 for others in partners.values())


def _shares(topology: Topology) -> dict[int, float]:
    shares = replica_shares(topology.nodes, topology.slot_count, topology.replicas)
    return dict(zip((node.id for node in topology.nodes), shares, strict=True))


def _moves(before: Owners, after: Owners) -> int:
    return sum(len({*new} - {*old}) for old, new in zip(before, after, strict=True))


def _node(number: int, zone: str, weight: float, chance: random.Random) -> Node:
    id_ = chance.getrandbits(48) ^ number << 20
    return Node(id_, f"n{number}", f"h{number}:1", f"h{number}:2", zone, weight)


def cluster(count: int, *, zones: int = 1, weights: int = 1, slot_count: int = 4_096) -> Topology:
    """Make a cluster whose nodes are spread evenly over zones and over weights from 1 up."""
    chance = random.Random(1)
    nodes = [
        _node(number, f"z{number % zones}", 1.0 + number // zones % weights, chance)
        for number in range(count)
    ]
    return found_topology("c1", "table", nodes, slot_count=slot_count)


def show(name: str, count: int, figures: Figures) -> None:
    """Print a line of a Markdown table."""
    moved = (f"{figure:.2f}" if figure else "-" for figure in figures[3:6])
    loads = f"{figures.held:.3f}", f"{figures.led:.3f}", f"{figures.partners:.0f}"
    row = (name, str(count), *loads, *moved)
    print("|", " | ".join(row), f"| {figures.seconds:.2f} |", flush=True)


HEAD = "| {} | nodes | replicas | primaries | partners | join | leave | weight | s |"


def main() -> None:
    """Print all tables. Cluster sizes may be given as arguments."""
    sizes = [int(argument) for argument in sys.argv[1:]] or [3, 10, 30, 100, 300, 1_000]
    print(HEAD.format("algorithm"))
    print("| --- " * 9 + "|")
    for algorithm in (ringkv, rendezvous, jump, plain_ring, bounded_ring):
        for count in sizes:
            show(algorithm.__name__, count, measure(algorithm, cluster(count)))
    print()
    print(HEAD.format("ringkv with"))
    print("| --- " * 9 + "|")
    for zones, weights in ((3, 1), (5, 1), (1, 4), (3, 4)):
        for count in sizes:
            topology = cluster(count, zones=zones, weights=weights)
            show(f"{zones} zones, weights 1 to {weights}", count, measure(ringkv, topology))
    for count in sizes[-2:]:
        show("16,384 slots", count, measure(ringkv, cluster(count, slot_count=16_384)))


if __name__ == "__main__":
    main()
