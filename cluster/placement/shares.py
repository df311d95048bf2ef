"""Compute how many slots each node should hold, by weight, as far as copies and zones allow.

The copies of a slot lie on different nodes, and in as many zones as possible. So a node holds each
slot at most once, and a zone no more than its rule allows, however heavy they are. What a node or a
zone cannot take falls to the others in proportion to their weights. It is like pouring water into
connected vessels: all rise to one level, and a vessel that is full stays full.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from math import floor
from typing import TYPE_CHECKING, NamedTuple, Protocol, TypeVar

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from kvstore.cluster.placement.ring import Seat

K = TypeVar("K")

ROUNDING = 1e-6
"""Larger than the rounding error of a share, much smaller than a slot."""

_BISECTIONS = 100
"""More than the bits of a double, so that the level is as exact as it can be."""


class PlacedNode(Protocol):
    """What placement needs to know of a node."""

    @property
    def seat(self) -> Seat:
        """Its number on the ring."""

    @property
    def zone(self) -> str:
        """Its failure zone; empty for none."""

    @property
    def weight(self) -> float:
        """Its share of the load, relative to the other nodes."""


class ZoneRule(NamedTuple):
    """How the copies of a slot spread: ``base`` in each zone, one more in ``extra`` of the zones.

    These are the smallest numbers for which there are enough nodes. With three copies, three or
    more zones give (0, 3), two zones (1, 1), one zone (2, 1). The sets of nodes that satisfy the
    rule are the independent sets of a matroid, so greedy choices are optimal.
    """

    base: int
    extra: int

    def admits(self, zone: str, zones: Sequence[str]) -> bool:
        """Whether a slot with copies in ``zones`` may have another one in ``zone``.

        >>> ZoneRule(0, 3).admits("a", ["a", "b"])
        False
        >>> ZoneRule(1, 1).admits("a", ["a", "b"])
        True
        """
        here = zones.count(zone)
        if here != self.base:
            return here < self.base
        return sum(1 for other in set(zones) if zones.count(other) > self.base) < self.extra


def zone_rule(zones: Sequence[str], replicas: int) -> ZoneRule:
    """Return the rule for nodes in these zones (one entry for each node).

    >>> zone_rule(["a", "b", "c", "c"], 3), zone_rule(["a", "b", "b", "b"], 3)
    (ZoneRule(base=0, extra=3), ZoneRule(base=1, extra=1))
    """
    assert 0 < replicas <= len(zones)
    sizes = Counter(zones).values()
    base = 0
    while sum(min(base + 1, size) for size in sizes) < replicas:
        base += 1
    return ZoneRule(base, replicas - sum(min(base, size) for size in sizes))


def replica_shares(nodes: Sequence[PlacedNode], slot_count: int, replicas: int) -> list[float]:
    """Return how many slots each node should hold; the sum is ``slot_count * replicas``."""
    rule = zone_rule([node.zone for node in nodes], replicas)
    zones: defaultdict[str, list[int]] = defaultdict(list)
    for index, node in enumerate(nodes):
        zones[node.zone].append(index)

    def zone_share(members: list[int], level: float) -> float:
        poured = sum(min(slot_count, level * nodes[index].weight) for index in members)
        least = slot_count * min(rule.base, len(members))
        most = slot_count * min(rule.base + 1, len(members))
        return min(max(poured, least), most)

    low, high = 0.0, slot_count / min(node.weight for node in nodes)
    for _ in range(_BISECTIONS):
        level = (low + high) / 2
        if sum(zone_share(members, level) for members in zones.values()) < slot_count * replicas:
            low = level
        else:
            high = level
    shares = [0.0] * len(nodes)
    for members in zones.values():
        weights = [nodes[index].weight for index in members]
        poured = fill(weights, [float(slot_count)] * len(members), zone_share(members, high))
        for index, share in zip(members, poured, strict=True):
            shares[index] = share
    return shares


def primary_shares(
    nodes: Sequence[PlacedNode], slot_count: int, held: Mapping[Seat, float]
) -> dict[Seat, float]:
    """Return how many of so many slots each node should lead, at most its share of the copies."""
    brims = [held[node.seat] for node in nodes]
    shares = fill([node.weight for node in nodes], brims, slot_count)
    return {node.seat: share for node, share in zip(nodes, shares, strict=True)}


def quotas(shares: Mapping[K, float], held: Mapping[K, int], total: int) -> dict[K, int]:
    """Round each share up or down so that the sum is ``total``; nodes that hold more round up.

    >>> quotas({1: 2.5, 2: 2.5}, {1: 2, 2: 3}, 5)
    {1: 2, 2: 3}
    """
    whole = {key: floor(share + ROUNDING) for key, share in shares.items()}
    broken = [key for key, share in shares.items() if share - whole[key] > ROUNDING]
    broken.sort(key=lambda key: (held[key] <= whole[key], whole[key] - shares[key]))
    for key in broken[: total - sum(whole.values())]:
        whole[key] += 1
    assert sum(whole.values()) == total
    return whole


def fill(weights: Sequence[float], brims: Sequence[float], total: float) -> list[float]:
    """Divide ``total`` in proportion to ``weights``, up to the limits in ``brims``; O(n log n).

    >>> fill([1, 1, 2], [10, 10, 3], 9)
    [3.0, 3.0, 3.0]
    """
    shares = [0.0] * len(weights)
    weight_left = sum(weights)
    total_left = min(total, sum(brims))
    for index in sorted(range(len(weights)), key=lambda index: brims[index] / weights[index]):
        shares[index] = min(float(brims[index]), total_left * weights[index] / weight_left)
        total_left -= shares[index]
        weight_left -= weights[index]
    return shares
