"""A counted B+ tree in small pages: the data structure behind all Redis collections.

Inner nodes count the entries below each child. So an entry is found in logarithmic time either by
key (the field of a hash, the member of a set) or by position (the index in a list, the rank in a
sorted set). A short collection is a single leaf, stored in the key's head record. In a longer
collection, a change replaces one page per level: a queue of a million jobs has three levels.

Nodes are immutable. `splice` (by position) and `update` (by key) return replacement nodes, and
write pages through `Pages`. So a command that fails or is retried has no side effects. Operations
on many keys are batched: each page is written once, and the pages needed from one level are read in
one request.

A page is reused for later entries, and dropped when it is empty. Pages are not merged, because
later inserts fill the gaps that deletes have left.

An inner node has a *separator* for each child: the first key in the child's subtree. A separator is
truncated only if that key is longer than a page. A split leaves at least two children in each inner
node, however long their separators are, so the depth is logarithmic in the number of entries.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, chain, pairwise
from operator import itemgetter
from typing import Final, Protocol

from kvstore.cluster.limits import VALUE_BYTES_MAX
from kvstore.common.redis_keys import Node, Ref
from kvstore.redis.errors import RedisError
from kvstore.redis.storage.missing import each

PAGE_BYTES: Final = 4_096
"""The size above which a page is split. An entry larger than this gets its own page."""

SEPARATOR_BYTES_MAX: Final = 64 * PAGE_BYTES
"""Limit on the common prefix of two keys, since a page must hold up to three long separators."""

ROOT_BYTES_MAX: Final = VALUE_BYTES_MAX // 4
"""Limit on a root node stored in a head, which has up to three. A larger root moves to a page."""

assert 4 * SEPARATOR_BYTES_MAX <= VALUE_BYTES_MAX

_ENTRY_BYTES: Final = 4
_REF_BYTES: Final = 24
"""Overhead in a page for each leaf entry and each child reference, besides key and value."""

EMPTY: Final = Node(level=0, keys=[], values=[])

Entry = tuple[bytes, bytes]

_entries_below: Final = itemgetter(2)
"""Returns the entry count of a `Ref`."""


class Pages(Protocol):
    """The storage of one collection's B+ tree nodes. Each node is stored as a numbered page."""

    def read(self, refs: Sequence[Ref]) -> list[Node]:
        """Return the nodes stored in the referenced pages."""

    def write(self, number: int, node: Node) -> Ref:
        """Store a node in page `number` and return its reference. Number 0 allocates a new page."""

    def drop(self, number: int) -> None:
        """Remove a page."""


def count(node: Node) -> int:
    """Return the number of entries below a node."""
    return sum(map(_entries_below, node.values)) if node.level else len(node.values)


def find(pages: Pages, node: Node, key: bytes) -> tuple[int, bytes | None]:
    """Return a key's position and value, or its insertion position and None if it is absent."""
    before = 0
    while node.level:
        child = max(0, bisect_right(node.keys, key) - 1)
        before += sum(map(_entries_below, node.values[:child]))
        (node,) = pages.read(node.values[child : child + 1])
    at = bisect_left(node.keys, key)
    exists = at < len(node.keys) and node.keys[at] == key
    return before + at, node.values[at] if exists else None


def last_key(pages: Pages, node: Node) -> bytes:
    """Return the highest key in the tree, or empty bytes if the tree is empty."""
    while node.level:
        (node,) = pages.read(node.values[-1:])
    return node.keys[-1] if node.keys else b""


def values_of(pages: Pages, root: Node, keys: Iterable[bytes]) -> dict[bytes, bytes]:
    """Return the values of the keys that exist. The pages of each level are read together."""
    nodes = [(root, sorted(keys))]
    for _ in range(root.level):
        parts = [
            (node.values[index], part)
            for node, node_keys in nodes
            for index, part in _by_child(node, node_keys)
        ]
        children = pages.read([ref for ref, _ in parts])
        nodes = [(child, part) for child, (_, part) in zip(children, parts, strict=True)]
    found: dict[bytes, bytes] = {}
    for leaf, part in nodes:
        for key in part:
            at = bisect_left(leaf.keys, key)
            if at < len(leaf.keys) and leaf.keys[at] == key:
                found[key] = leaf.values[at]
    return found


def entries(pages: Pages, node: Node, start: int, stop: int) -> list[Entry]:
    """Return the entries at the positions `start:stop`, in order."""
    if start >= stop:
        return []
    if not node.level:
        return list(zip(node.keys[start:stop], node.values[start:stop], strict=True))
    ends = _ends(node)
    first = bisect_right(ends, start)
    last = bisect_left(ends, stop)
    children = zip(pages.read(node.values[first : last + 1]), [0, *ends][first:], strict=False)
    parts = each(
        lambda one: entries(pages, one[0], max(0, start - one[1]), stop - one[1]), children
    )
    return [*chain.from_iterable(parts)]


def numbers(pages: Pages, root: Node) -> list[int]:
    """Return the numbers of all pages in the B+ tree below `root`.

    The leaf pages are included without being loaded, because their parents have their numbers.
    """
    found: list[int] = []
    refs = root.values if root.level else []
    for level in range(root.level, 0, -1):
        found += [ref[0] for ref in refs]
        if level > 1:
            refs = [ref for node in pages.read(refs) for ref in node.values]
    return found


def splice(pages: Pages, root: Node, at: int, gone: int, new: Sequence[Entry]) -> Node:
    """Replace `gone` entries starting at position `at` with `new`, and return the new root."""
    if not gone and not new:
        return root
    return _root_of(pages, _splice(pages, root, at, gone, new))


def update(pages: Pages, root: Node, changes: Mapping[bytes, bytes | None]) -> Node:
    """Store entries by their keys, and remove those whose value is None; returns the new root."""
    if not changes:
        return root
    return _root_of(pages, _update(pages, root, sorted(changes), changes))


def _root_of(pages: Pages, parts: list[Node]) -> Node:
    while len(parts) > 1:
        parts = _split_to_fit(_parent_of(pages, parts), at=0, new=0)
    root = parts[0] if parts else EMPTY
    while root.level and len(root.values) == 1:
        ref = root.values[0]
        (root,) = pages.read([ref])
        pages.drop(ref[0])
    return _parent_of(pages, [root]) if root.long_bytes > ROOT_BYTES_MAX else root


def _parent_of(pages: Pages, children: list[Node]) -> Node:
    """Store nodes as new pages, and return a parent node that refers to them."""
    return Node(children[0].level + 1, *_store(pages, children, separator=b"", number=0))


def _store(
    pages: Pages, parts: list[Node], separator: bytes, number: int
) -> tuple[list[bytes], list[Ref]]:
    """Write the nodes `parts` to pages, as the replacement of one child of an inner node.

    `separator` and `number` are the separator key and the page number of the replaced child.

    Returns:
        The separators and the references of the stored nodes.
    """
    if not parts:
        pages.drop(number)
        return [], []
    refs = [pages.write(0 if at else number, part) for at, part in enumerate(parts)]
    if parts[0].level:
        return [part.keys[0] for part in parts], refs
    first = parts[0].keys[0]
    if not first[:PAGE_BYTES] < separator <= first:  # keep a valid one: it may need its length
        separator = first[:PAGE_BYTES]
    others = [_separator(left.keys[-1], right.keys[0]) for left, right in pairwise(parts)]
    return [separator, *others], refs


def _separator(before: bytes, key: bytes) -> bytes:
    """Return a separator key for an inner node: a prefix of `key` that sorts after `before`.

    `before` is the key that precedes `key`.

    Raises:
        RedisError: the prefix would be longer than `SEPARATOR_BYTES_MAX`.
    """
    length = PAGE_BYTES
    while length < len(key) and key[:length] <= before:
        length *= 2
    if length > SEPARATOR_BYTES_MAX:
        raise RedisError(
            f"ERR two members or fields begin with the same {SEPARATOR_BYTES_MAX:,} bytes; nothing"
            " was written, put the part that differs first"
        )
    return key[:length]


def _update(
    pages: Pages, node: Node, keys: list[bytes], changes: Mapping[bytes, bytes | None]
) -> list[Node]:
    """Apply the changes for the sorted `keys` to a subtree, and return its replacement nodes."""
    firsts = [*node.keys]
    values = [*node.values]
    if not node.level:
        grows_at_end = not firsts or keys[0] > firsts[-1]
        for key in keys:
            at = bisect_left(firsts, key)
            value = changes[key]
            end = at + 1 if firsts[at : at + 1] == [key] else at
            firsts[at:end] = [] if value is None else [key]
            values[at:end] = [] if value is None else [value]
        return _split_to_fit(Node(0, firsts, values), at=len(firsts) if grows_at_end else 1, new=0)
    parts = _by_child(node, keys)
    children = pages.read([node.values[index] for index, _ in parts])
    below = zip(children, parts, strict=True)
    updated = each(lambda one: _update(pages, one[0], one[1][1], changes), below)
    for (index, _), new in reversed([*zip(parts, updated, strict=True)]):
        stored = _store(pages, new, node.keys[index], node.values[index][0])
        firsts[index : index + 1], values[index : index + 1] = stored
    grows_at_end = parts[0][0] == len(node.keys) - 1
    return _split_to_fit(
        Node(node.level, firsts, values), at=len(firsts) if grows_at_end else 1, new=0
    )


def _by_child(node: Node, keys: list[bytes]) -> list[tuple[int, list[bytes]]]:
    """Group sorted keys by the child that covers them. Return (child index, keys) pairs."""
    parts: list[tuple[int, list[bytes]]] = []
    at = 0
    while at < len(keys):
        index = max(0, bisect_right(node.keys, keys[at]) - 1)
        last = index == len(node.keys) - 1
        end = len(keys) if last else bisect_left(keys, node.keys[index + 1], at)
        parts.append((index, keys[at:end]))
        at = end
    return parts


def _splice(pages: Pages, node: Node, at: int, gone: int, new: Sequence[Entry]) -> list[Node]:
    """Replace `gone` entries at position `at` of a subtree with the entries `new`.

    Return the nodes that replace the subtree's root: none if the subtree has become empty.
    """
    if not node.level:
        keys = [*node.keys[:at], *[key for key, _ in new], *node.keys[at + gone :]]
        values = [*node.values[:at], *[value for _, value in new], *node.values[at + gone :]]
        return _split_to_fit(Node(0, keys, values), at, len(new))
    ends = _ends(node)
    most = len(ends) - 1
    first = min(most, bisect_right(ends, at) if gone else bisect_left(ends, at))
    last = min(most, max(first, bisect_left(ends, at + gone)))

    def replace(index: int) -> tuple[list[bytes], list[Ref]]:
        ref = node.values[index]
        end = ends[index]
        begin = end - ref[2]
        cut = max(0, min(at + gone, end) - max(at, begin))
        added = new if index == first else ()
        if cut == ref[2] and not added:
            _drop(pages, ref, node.level)
            return [], []
        (child,) = pages.read([ref])
        parts = _splice(pages, child, max(0, at - begin), cut, added)
        return _store(pages, parts, node.keys[index], ref[0])

    keys = []
    refs = []
    for separators, stored in each(replace, range(first, last + 1)):
        keys += separators
        refs += stored
    keys = [*node.keys[:first], *keys, *node.keys[last + 1 :]]
    values = [*node.values[:first], *refs, *node.values[last + 1 :]]
    return _split_to_fit(Node(node.level, keys, values), first, len(refs))


def _drop(pages: Pages, ref: Ref, level: int) -> None:
    """Drop the B+ tree page `ref`, and all pages below it. `level` is that of the page's parent."""
    if level > 1:
        (node,) = pages.read([ref])
        each(lambda child: _drop(pages, child, level - 1), node.values)
    pages.drop(ref[0])


def _ends(node: Node) -> list[int]:
    """Return, for each child of an inner node, the position after its last entry."""
    return list(accumulate(map(_entries_below, node.values)))


def _split_to_fit(node: Node, at: int, new: int) -> list[Node]:
    """Split a B+ tree node that is larger than a page, and return the resulting nodes.

    A node that fits is returned as it is, and an empty node gives an empty list. A resulting node
    can still exceed a page if its entries are very long.

    `new` entries were just inserted at index `at`. After an insert in the middle, the resulting
    pages are about half full, which leaves room for more inserts. After an insert at either end,
    the pages are filled completely, starting from the opposite end. This suits a queue, which would
    never fill the gaps in its older pages.
    """
    if not node.keys:
        return []
    total = node.size_bytes + len(node.keys) * (_REF_BYTES if node.level else _ENTRY_BYTES)
    if total <= PAGE_BYTES:
        return [node]
    if node.level:
        sizes = [len(key) + _REF_BYTES for key in node.keys]
    else:
        lengths = zip(map(len, node.keys), map(len, node.values), strict=True)
        sizes = [key + value + _ENTRY_BYTES for key, value in lengths]
    fewest = _fewest_children(max(map(len, node.keys))) if node.level else 1
    if at + new == len(sizes):
        cuts = _cuts(sizes, PAGE_BYTES, fewest)
    elif at == 0:
        cuts = [len(sizes) - cut for cut in reversed(_cuts(sizes[::-1], PAGE_BYTES, fewest))]
    else:
        cuts = _cuts(sizes, min(total, PAGE_BYTES * 4 // 3) // 2, fewest)
    bounds = zip([0, *cuts], [*cuts, len(sizes)], strict=True)
    return [Node(node.level, node.keys[a:b], node.values[a:b]) for a, b in bounds]


def _fewest_children(separator_bytes: int) -> int:
    """Return the minimum number of children, from 2 to 16, for each part of a split B+ tree node.

    `separator_bytes` is the length of the longest key in the inner node that is being split.
    """
    if separator_bytes + _REF_BYTES <= PAGE_BYTES // 2:
        return 2
    # Even two of these keys exceed the page size. Splitting by size would leave two children per
    # node and make the tree very deep, so allow larger nodes. The minimum is capped, because a node
    # with `2 * minimum - 1` children cannot be split and must still fit into one stored record.
    return min(16, 2 * SEPARATOR_BYTES_MAX // separator_bytes)


def _cuts(sizes: list[int], most: int, fewest: int) -> list[int]:
    """Return the indices at which to split a B+ tree node whose entries have these byte `sizes`.

    Each part has at least `fewest` entries and, if possible, at most `most` bytes.
    """
    cuts = []
    begin = 0
    filled = 0
    for index, size in enumerate(sizes):
        is_last_chance = index == len(sizes) - fewest
        needed = sum(sizes[index:]) if is_last_chance else size
        if filled + needed > most and begin + fewest <= index <= len(sizes) - fewest:
            cuts.append(index)
            begin = index
            filled = 0
        filled += size
    return cuts
