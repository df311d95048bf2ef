"""Which slots a node serves, and which of its copies nobody serves: a part of its report.

A report names thousands of slots, so it has a bit for each instead of a number.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

MemberSets = tuple[tuple[int, ...], ...]
"""The member sets of a slot's config: the slot is served by a majority of each set."""


class WaitingSlots(msgspec.Struct, frozen=True):
    """Slots of which the node has a replica, but for which it knows no serving primary.

    ``sets`` are their member sets by node id, and ``slots`` is made by `slot_bits`.
    """

    sets: list[list[int]]
    slots: bytes


class HeldSlots(msgspec.Struct, frozen=True):
    """The slots of one node.

    ``served`` are those that it leads with a quorum, made by `slot_bits`. ``short`` counts those
    of them with fewer reachable copies than there should be.

    ``damaged`` lists the slots whose copies the node knows to be damaged, by the name of the node
    that has the copy. ``held`` are all slots of which it has a copy; None from older releases.
    """

    served: bytes
    short: int = 0
    waiting: list[WaitingSlots] = []
    damaged: dict[str, list[int]] = {}
    held: bytes | None = None


def slot_bits(numbers: Iterable[int]) -> bytes:
    r"""Pack a set of slots: bit n of the little-endian number stands for slot n.

    >>> slot_bits([0, 9])
    b'\x01\x02'
    """
    packed = bytearray()
    for number in numbers:
        at = number >> 3
        if at >= len(packed):
            packed.extend(bytes(at + 1 - len(packed)))
        packed[at] |= 1 << (number & 7)
    return bytes(packed)


def numbers_in(packed: int) -> Iterator[int]:
    """Yield the numbers of the set bits, which are the slots that `slot_bits` has packed."""
    while packed:
        lowest = packed & -packed
        yield lowest.bit_length() - 1
        packed ^= lowest
