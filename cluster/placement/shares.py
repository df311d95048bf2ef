"""Compute how many slots each node should hold, by weight, as far as the spread of copies allows.

A node holds each slot at most once, and a zone or a machine stays within its bounds
(`placement.spread`), whatever their weights. The excess goes to the other nodes in proportion to
their weights (water-filling: the *level* is the number of slots per unit of weight).
"""

from collections.abc import Iterator, Mapping, Sequence
from math import floor

from kvstore.cluster.placement.ring import Seat
from kvstore.cluster.placement.spread import Group, PlacedNode, Spread

ROUNDING = 1e-6
"""Tolerance for comparing shares: larger than their rounding error, much smaller than a slot."""

_BISECTIONS = 100
"""Number of bisection steps: more than the bits of a double, so the result has full precision."""


def replica_shares(nodes: Sequence[PlacedNode], slot_count: int, replicas: int) -> list[float]:
    """Return how many slots each node should hold; the sum is ``slot_count * replicas``."""
    shares = dict(_divide(Spread(nodes, replicas).cluster, slot_count * replicas, slot_count))
    return [shares[node.seat] for node in nodes]


def _divide(group: Group, total: float, slot_count: int) -> Iterator[tuple[Seat, float]]:
    """Divide ``total`` slot copies by weight among the nodes of a cluster, zone or machine.

    Yields each node with its share, which can be fractional.
    """
    weights = [node.weight for node in group.nodes]
    if not group.parts:
        shares = fill(weights, [float(slot_count)] * len(weights), total)
        yield from zip((node.seat for node in group.nodes), shares, strict=True)
        return
    # Search for the level at which the shares of the subgroups add up to `total`.
    low = 0.0
    high = slot_count / min(weights)
    for _ in range(_BISECTIONS):
        level = (low + high) / 2
        if sum(_share_at(level, part, slot_count) for part in group.parts) < total:
            low = level
        else:
            high = level
    for part in group.parts:
        yield from _divide(part, _share_at(high, part, slot_count), slot_count)


def _share_at(level: float, group: Group, slot_count: int) -> float:
    """Return how many slot copies a zone or machine gets, at ``level`` copies per unit of weight.

    The result is clamped to the minimum and maximum that ``group`` may hold.
    """
    if group.parts:
        share = sum(_share_at(level, part, slot_count) for part in group.parts)
    else:
        # A node holds each slot at most once, so its share is capped at `slot_count`.
        share = sum(min(slot_count, level * node.weight) for node in group.nodes)
    return min(max(share, slot_count * group.least), slot_count * group.most)


def primary_shares(
    nodes: Sequence[PlacedNode], slot_count: int, held: Mapping[Seat, float]
) -> dict[Seat, float]:
    """Return how many of ``slot_count`` slots each node should lead, in proportion to its weight.

    ``held`` is the number of slots that each node holds. A node cannot lead more than that.
    """
    capacities = [held[node.seat] for node in nodes]
    shares = fill([node.weight for node in nodes], capacities, slot_count)
    return {node.seat: share for node, share in zip(nodes, shares, strict=True)}


def quotas[K](shares: Mapping[K, float], held: Mapping[K, int], total: int) -> dict[K, int]:
    """Round each fractional share of slots up or down, so that the results add up to ``total``.

    The keys are nodes or groups of nodes, and ``held`` is the number of slots that each has now.
    Those that already have more than their rounded-down share are rounded up first, so that fewer
    slots move. Next come those with the largest fraction.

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


def fill(weights: Sequence[float], capacities: Sequence[float], total: float) -> list[float]:
    """Divide ``total`` into shares in proportion to ``weights``, capped by ``capacities``.

    What a capped share cannot take is divided among the others. Takes O(n log n) time. In the
    example, the third share would be 4.5 but is capped at 3, so the first two split the other 6:

    >>> fill([1, 1, 2], [10, 10, 3], 9)
    [3.0, 3.0, 3.0]
    """
    shares = [0.0] * len(weights)
    weight_left = sum(weights)
    total_left = min(total, sum(capacities))
    for index in sorted(range(len(weights)), key=lambda index: capacities[index] / weights[index]):
        shares[index] = min(float(capacities[index]), total_left * weights[index] / weight_left)
        total_left -= shares[index]
        weight_left -= weights[index]
    return shares
