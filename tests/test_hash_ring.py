"""The promises of consistent hashing."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

import kvstore
from kvstore.hash_ring import LOAD_FACTOR

KEYS = [f"key {n}" for n in range(2_000)]
NODES = st.sets(st.text(max_size=3), min_size=2, max_size=8)


@given(NODES, st.text())
def test_only_the_keys_of_a_lost_node_move(nodes, key):
    order = kvstore.HashRing(nodes).order(key)
    assert sorted(order) == sorted(nodes)
    for lost in nodes:
        left = kvstore.HashRing(nodes - {lost})
        assert left.order(key) == [node for node in order if node != lost]
        assert left.node(key) == left.order(key)[0]


def test_keys_are_spread_evenly():
    ring = kvstore.HashRing("abcde")
    counts = Counter(map(ring.node, KEYS))
    assert max(counts.values()) < 1.15 * len(KEYS) / 5


@given(NODES, st.lists(st.text(), max_size=60))
def test_no_node_gets_much_more_than_its_share(nodes, keys):
    ring, loads = kvstore.HashRing(nodes), Counter()
    for done, key in enumerate(keys, 1):
        loads[ring.node(key, loads)] += 1
        assert max(loads.values()) < LOAD_FACTOR * done / len(nodes) + 1


def test_without_nodes_there_is_no_node():
    with pytest.raises(kvstore.BadRequest):
        kvstore.HashRing([]).node("key")
