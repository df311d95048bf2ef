"""Encodes the `Leads` message, in which a node announces the slots that it leads.

See `cluster.replication.leaders`.
"""

import struct
from collections.abc import Iterable, Sequence

from kvstore.cluster.records import VERSION_BYTES
from kvstore.cluster.replication.connectivity import LinkReport
from kvstore.cluster.replication.speeds import SpeedReport
from kvstore.wire.node_protocol import Leads


def pack_leads(
    led: Iterable[tuple[int, bytes]],
    lost: Iterable[int],
    *,
    complete: bool,
    links: LinkReport | None = None,
    speed: SpeedReport | None = None,
) -> Leads:
    """Build the `Leads` message, which tells other nodes which slots this node leads.

    Args:
        led: For each slot that this node leads, the slot number and the encoded log position
            (ballot and committed sequence number).
        lost: The slots that this node has stopped leading.
        complete: True if `led` has all slots that this node leads, False if only new ones.
        links: This node's missing connections.
        speed: This node's measurements of its speed.
    """
    numbers = []
    positions = bytearray()
    for number, position in led:
        numbers.append(number)
        positions += position
    return Leads(complete, pack_slots(numbers), bytes(positions), pack_slots([*lost]), links, speed)


def unpack_leads(leads: Leads, slot_count: int) -> tuple[list[tuple[int, bytes]], list[int]]:
    """Decode a `Leads` message, in which a node announces the slots that it leads.

    Returns:
        A (slot number, encoded log position) pair for each slot that the sender leads, and the
        numbers of the slots that it has stopped leading.

    Raises:
        ValueError: the message is malformed, or names a slot that this cluster does not have.
    """
    numbers = unpack_slots(leads.slots)
    lost = unpack_slots(leads.lost)
    packed = leads.positions
    if len(packed) != len(numbers) * VERSION_BYTES:
        raise ValueError("a summary has one position for each slot")
    if max(numbers, default=0) >= slot_count or max(lost, default=0) >= slot_count:
        raise ValueError("a summary names a slot that this cluster does not have")
    positions = [packed[at : at + VERSION_BYTES] for at in range(0, len(packed), VERSION_BYTES)]
    return list(zip(numbers, positions, strict=True)), lost


def pack_slots(numbers: Sequence[int]) -> bytes:
    """Encode slot numbers as frames contain them: two bytes each, big-endian."""
    return struct.pack(f">{len(numbers)}H", *numbers)


def unpack_slots(data: bytes) -> list[int]:
    """Decode the result of `pack_slots`.

    Raises:
        ValueError: the number of bytes is odd.
    """
    if len(data) % 2:
        raise ValueError("a list of slots has two bytes for each")
    return list(struct.unpack(f">{len(data) // 2}H", data))
