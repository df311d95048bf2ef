"""The trees behind collections, against a plain list or dict."""

from collections import Counter
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.cluster.limits import VALUE_BYTES_MAX
from kvstore.common.redis_keys import Node, encode
from kvstore.redis.errors import RedisError
from kvstore.redis.storage import tree


class Memory:
    """Pages in a dict. A reference to an old revision is a bug here."""

    def __init__(self):
        self.pages = {}
        self.clock = 0
        self.written = Counter()

    def read(self, refs):
        for number, revision, count in refs:
            assert self.pages[number][0] == revision
            assert tree.count(self.pages[number][1]) == count
        return [self.pages[number][1] for number, _, _ in refs]

    def write(self, number, node):
        assert len(encode(node)) < VALUE_BYTES_MAX
        assert self.clock < 1_000_000, "the tree grows without end"
        self.clock += 2
        number = number or self.clock - 1
        self.pages[number] = self.clock, node
        self.written["pages"] += 1
        return [number, self.clock, tree.count(node)]

    def drop(self, number):
        del self.pages[number]


entries = st.lists(st.binary(max_size=1_500), max_size=12)
changes = st.lists(st.tuples(st.floats(0, 1), st.integers(0, 30), entries), max_size=25)


@given(changes)
def test_a_tree_does_what_a_list_does(given_changes):
    pages, root, plain = Memory(), tree.EMPTY, []
    for place, gone, items in given_changes:
        at = int(place * len(plain))
        gone = min(gone, len(plain) - at)
        root = tree.splice(pages, root, at, gone, [(b"", item) for item in items])
        plain[at : at + gone] = items
        assert tree.count(root) == len(plain)
        assert [value for _, value in tree.entries(pages, root, 0, len(plain))] == plain
        middle = slice(at, at + 5)
        found = tree.entries(pages, root, at, at + 5)
        assert [value for _, value in found] == plain[middle]
    root = tree.splice(pages, root, 0, len(plain), [])
    assert root == tree.EMPTY
    assert not pages.pages


@given(st.lists(st.tuples(st.binary(max_size=40), st.booleans()), max_size=300))
def test_a_tree_finds_keys_in_order(steps):
    pages, root, plain = Memory(), tree.EMPTY, {}
    for key, stays in steps:
        at, old = tree.find(pages, root, key)
        assert at == sum(one < key for one in plain)
        assert old == plain.get(key)
        value = key * 5
        if stays:
            root = tree.splice(pages, root, at, int(old is not None), [(key, value)])
            plain[key] = value
        elif old is not None:
            root = tree.splice(pages, root, at, 1, [])
            del plain[key]
    assert tree.entries(pages, root, 0, len(plain)) == sorted(plain.items())


many_changes = st.dictionaries(
    st.binary(max_size=6), st.none() | st.binary(max_size=1_500), max_size=40
)


@given(st.lists(many_changes, max_size=12))
@pytest.mark.long
def test_a_tree_takes_many_keys_at_once(steps):
    pages, root, plain = Memory(), tree.EMPTY, {}
    for changes in steps:
        there = {key: plain[key] for key in changes if key in plain}
        assert tree.values_of(pages, root, changes) == there
        root = tree.update(pages, root, changes)
        plain = {key: value for key, value in (plain | changes).items() if value is not None}
        assert tree.entries(pages, root, 0, tree.count(root)) == sorted(plain.items())
    root = tree.update(pages, root, dict.fromkeys(plain))
    assert root == tree.EMPTY
    assert not pages.pages


def checked_keys(pages, node):
    """Return the keys below a node, after a check of its separators."""
    if not node.level:
        return node.keys
    keys = []
    for separator, child in zip(node.keys, pages.read(node.values), strict=True):
        below = checked_keys(pages, child)
        assert child.level == node.level - 1
        assert separator <= below[0]
        assert not keys or keys[-1] < separator
        if len(below[0]) <= tree.PAGE_BYTES:
            assert separator == below[0], "earlier releases insert by position"
        if child.level:
            assert separator == child.keys[0], "earlier releases copy it to the parent"
        keys += below
    return keys


def follow_a_dict(chance, pages, root, plain, lengths):
    """Change a tree and a dict in the same way, and empty both in the end."""

    def some_key():
        if plain and chance.random() < 0.4:
            return chance.choice([*plain])
        start = b"x" * chance.choice(lengths) + b"%d" % chance.randrange(30)
        return start.ljust(chance.choice(lengths) * chance.choice([0, 1, 3]), b"y")

    for _ in range(60):
        values = [None, None, b"", b"v", b"v" * 5_000]
        changes = {some_key(): chance.choice(values) for _ in range(chance.choice([0, 1, 1, 8]))}
        there = {key: plain[key] for key in changes if key in plain}
        assert tree.values_of(pages, root, changes) == there
        root = tree.update(pages, root, changes)
        plain = {key: value for key, value in (plain | changes).items() if value is not None}
        assert checked_keys(pages, root) == sorted(plain)
        assert dict(tree.entries(pages, root, 0, len(plain))) == plain
        assert sorted(tree.numbers(pages, root)) == sorted(pages.pages)
        assert root.size_bytes <= tree.ROOT_BYTES_MAX
        key = some_key()
        assert tree.find(pages, root, key) == (sum(one < key for one in plain), plain.get(key))
    assert tree.update(pages, root, dict.fromkeys(plain)) == tree.EMPTY
    assert not pages.pages


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize(
    "lengths", [(0, 600), (0, 2_100), (4_095, 4_200), (0, 1_400, 9_000, 70_000), (0, 260_000)]
)
def test_a_tree_with_long_keys_does_what_a_dict_does(lengths, seed):
    follow_a_dict(Random(seed), Memory(), tree.EMPTY, {}, lengths)


@pytest.mark.parametrize("seed", range(4))
def test_a_degenerate_tree_of_an_earlier_release_can_be_changed(seed):
    """With keys of 2,000 bytes it could get a level for each key, most nodes with one child."""
    pages, keys = Memory(), [b"x" * 2_000 + b"%02d" % number for number in range(20)]
    root = Node(0, keys[:1], [b""])
    for key in keys[1:]:
        right = Node(0, [key], [b""])
        while right.level < root.level:
            right = Node(right.level + 1, [key], [pages.write(0, right)])
        root = Node(root.level + 1, [keys[0], key], [pages.write(0, root), pages.write(0, right)])
    follow_a_dict(Random(seed), pages, root, dict.fromkeys(keys, b""), (0, 2_000))


@pytest.mark.parametrize("length", [1_400, 2_000, 2_100, 5_000, 140_000])
@pytest.mark.parametrize("order", ["rising", "falling", "inwards"])
def test_the_depth_grows_with_the_logarithm(order, length):
    numbers = {
        "rising": range(128),
        "falling": range(128, 0, -1),
        "inwards": [one for number in range(64) for one in (number, 200 - number)],
    }
    pages, root = Memory(), tree.EMPTY
    for number in numbers[order]:
        root = tree.update(pages, root, {b"x" * length + b"%03d" % number: b""})
    assert root.level <= 7


def test_keys_that_no_separator_tells_apart_are_refused():
    start = b"x" * (tree.SEPARATOR_BYTES_MAX - 1)
    root = tree.update(Memory(), tree.EMPTY, {start + b"a": b"", start + b"b": b""})
    assert tree.count(root) == 2
    with pytest.raises(RedisError, match="begin with the same 262,144 bytes"):
        tree.update(Memory(), tree.EMPTY, {start + b"xa": b"", start + b"xb": b""})


def test_a_push_costs_the_same_in_a_long_list():
    """A queue of 200,000 jobs writes three pages for each, and one of 100 jobs writes one."""
    pages = Memory()
    root = tree.splice(pages, tree.EMPTY, 0, 0, [(b"", b"x" * 200)] * 200_000)
    pages.written.clear()
    for _ in range(100):
        root = tree.splice(pages, root, 0, 0, [(b"", b"x" * 200)])
        root = tree.splice(pages, root, tree.count(root) - 1, 1, [])
    assert tree.count(root) == 200_000
    assert pages.written["pages"] <= 2 * 100 * 4
