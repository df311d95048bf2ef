from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.cluster.placement.ring import Ring

COUNTS = st.dictionaries(st.integers(1, 65_535), st.integers(1, 20), min_size=1, max_size=12)
SLOTS = 64


@given(COUNTS, st.integers(0, SLOTS - 1))
def test_a_walk_yields_every_node_once_and_the_nearest_first(
    counts: dict[int, int], slot: int
) -> None:
    ring = Ring(counts, SLOTS)
    met = list(ring.walk(slot))
    assert sorted(met) == sorted(counts)
    alone = {seat: Ring({seat: counts[seat]}, SLOTS).distance(slot) for seat in counts}
    assert met == sorted(counts, key=alone.__getitem__)
    assert ring.distance(slot) == min(alone.values())


@given(COUNTS, COUNTS)
def test_a_new_node_moves_no_other_on_the_ring(
    counts: dict[int, int], others: dict[int, int]
) -> None:
    ring, plain = Ring({**others, **counts}, SLOTS), Ring(counts, SLOTS)
    for slot in range(SLOTS):
        assert [seat for seat in ring.walk(slot) if seat in counts] == list(plain.walk(slot))


def test_an_empty_ring_yields_no_node() -> None:
    assert list(Ring({}, 4).walk(0)) == []


def test_a_node_with_more_virtual_nodes_comes_first_more_often() -> None:
    ring = Ring({1: 1_000, 2: 2_000, 3: 3_000}, 4_096)
    firsts = Counter(next(ring.walk(slot)) for slot in range(4_096))
    for seat in (1, 2, 3):
        assert firsts[seat] / 4_096 == pytest.approx(seat / 6, rel=0.1)
