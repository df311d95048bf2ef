"""Compressed frames between nodes: smaller, unchanged after unpacking, and limited in size."""

import random
import zlib

import pytest

from kvstore.cluster.ballot import Ballot, Position
from kvstore.cluster.limits import FRAME_BYTES_MAX
from kvstore.cluster.replication.key_log import LogEntry, encode_entry
from kvstore.cluster.replication.messages import (
    Accept,
    Chunk,
    Content,
    Establish,
    Install,
    SlotMessage,
)
from kvstore.cluster.replication.slot_config import SlotConfig
from kvstore.wire.frames import FrameError, encode_frame
from kvstore.wire.node_protocol import Packed, SlotMessages, decode_frame
from kvstore.wire.packing import PACK_BYTES_MAX, PACK_BYTES_MIN, encode_slots, unpack
from kvstore.wire.protocol import RouteQuery

BALLOT = Ballot(3, 0xA11CE)
CONFIG = SlotConfig(((0xA11CE, 0xB0B, 0xCA01),))


def install(slot: int, records: int, rng: random.Random) -> Install:
    """Make the content of a slot, with random values of 100 bytes."""
    keys = [b"key:%07d" % rng.randrange(10**7) for _ in range(records)]
    entries = [
        (n, encode_entry(LogEntry(3, 0xA11CE, 1 << 60, 10**6 + n, [key])))
        for n, key in enumerate(keys, 1)
    ]
    changes: list[tuple[bytes, bytes | None]] = [(key, rng.randbytes(126)) for key in keys]
    position = Position(BALLOT, records)
    content = Content(0, position, CONFIG, ((BALLOT, 1),), entries, changes)
    return Install(slot, BALLOT, Position(BALLOT, 0), content)


def sent(messages: list[SlotMessage]) -> object:
    return decode_frame(encode_slots(messages)[4:])


def test_packed_messages_arrive_unchanged_and_cost_little_more_than_their_records() -> None:
    rng = random.Random(7)
    messages: list[SlotMessage] = [install(slot, 6, rng) for slot in range(64)]
    packed = sent(messages)
    assert isinstance(packed, Packed)
    assert unpack(packed).messages == messages
    records = 64 * 6 * (11 + 126)
    assert len(packed.data) < 1.2 * records < len(encode_frame(SlotMessages(messages)))


def test_the_hot_path_is_not_packed() -> None:
    accepts: list[SlotMessage] = [
        Accept(slot, BALLOT, 1, b"e" * 40, [(b"k", b"v" * 126)]) for slot in range(64)
    ]
    assert isinstance(sent(accepts), SlotMessages)


def test_a_page_of_a_whole_copy_is_not_packed_with_other_messages() -> None:
    content = install(1, 60, random.Random(7)).content
    chunk = Chunk(1, BALLOT, None, 60, b"", content.changes, more=False, entries=content.entries)
    establish = Establish(2, BALLOT, Position(BALLOT, 0), 0)
    assert isinstance(sent([establish, chunk]), SlotMessages)


def test_incompressible_values_are_not_packed() -> None:
    rng = random.Random(7)
    message = install(1, 1, rng)
    message.content.changes.append((b"weights", rng.randbytes(1 << 16)))
    assert isinstance(sent([message]), SlotMessages)
    message.content.changes.append((b"zeros", bytes(1 << 17)))
    assert isinstance(sent([message]), Packed)


def test_a_large_frame_is_not_packed_because_its_node_would_stand_still() -> None:
    message = install(1, 1, random.Random(7))
    message.content.changes.append((b"weights", bytes(PACK_BYTES_MAX)))
    assert isinstance(sent([message]), SlotMessages)


def test_small_frames_are_not_packed() -> None:
    frame = encode_slots([install(1, 2, random.Random(7))])
    assert len(frame) < PACK_BYTES_MIN
    assert isinstance(decode_frame(frame[4:]), SlotMessages)


@pytest.mark.parametrize(
    ("data", "says"),
    [
        (b"", "cut off"),
        (b"no zlib", "damaged"),
        (zlib.compress(encode_frame(SlotMessages([]))[4:])[:-1], "cut off"),
        (zlib.compress(encode_frame(SlotMessages([]))[4:]) + b"more", "cut off or over"),
        (zlib.compress(bytes(FRAME_BYTES_MAX + 1)), "over the limit"),
        (zlib.compress(encode_frame(RouteQuery(1))[4:]), "holds a RouteQuery"),
        (zlib.compress(b"\xc1"), "not a message"),
    ],
)
def test_malformed_packed_frames_are_refused(data: bytes, says: str) -> None:
    with pytest.raises(FrameError, match=says):
        unpack(Packed(data))
