"""Which slots a node serves, and which of its copies nobody serves: a part of its report.

A report names thousands of slots, so it has a bit for each instead of a number.
"""

from collections.abc import Iterable, Iterator

import msgspec

MemberSets = tuple[tuple[int, ...], ...]
"""The member sets of a slot's config: the slot is served by a majority of each set."""


class WaitingSlots(msgspec.Struct, frozen=True):
    """Slots of which a node has a replica, but for which it knows no serving primary.

    ``slots`` is a bitmap of these slots (`slot_bits`). ``sets`` has the ids of the nodes that
    replicate them: one set, or the old and the new set while the slots move to other nodes.
    """

    sets: list[list[int]]
    slots: bytes


class SlotSize(msgspec.Struct, frozen=True):
    """What a node has of a slot without a primary, to show the progress of a full copy.

    ``size_bytes`` is the size of the node's own replica, or 0 if that is unknown.
    ``received_bytes`` is the size of the unfinished copy, or None if the node receives none.
    """

    slot: int
    size_bytes: int
    received_bytes: int | None = None


class HeldSlots(msgspec.Struct, frozen=True):
    """A node's report on the slots of which it has a copy.

    Attributes:
        served: The slots that the node leads with a quorum, as a bitmap (`slot_bits`).
        short: How many of the served slots have fewer reachable copies than they should.
        waiting: The slots for which the node knows no serving primary.
        damaged: The slots with a copy known to be damaged, by the name of that copy's node.
        held: All slots of which the node has a copy, as a bitmap.
        stalled: The slots that have long been without a primary (`status.unserved`), as a bitmap.
        sizes: The sizes of some of the stalled slots: those being copied, and the largest.
    """

    served: bytes
    short: int = 0
    waiting: list[WaitingSlots] = []
    damaged: dict[str, list[int]] = {}
    held: bytes = b""
    stalled: bytes = b""
    sizes: list[SlotSize] = []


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
    """Yield the slot numbers in the bitmap `packed`, lowest first. Bit n stands for slot n."""
    while packed:
        lowest = packed & -packed
        yield lowest.bit_length() - 1
        packed ^= lowest
