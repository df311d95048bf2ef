"""Compresses the bulk messages of nodes that catch up (rule 11) or take over slots (rule 9).

Messages about thousands of slots repeat the same ballots, configs and members, and contain each key
twice: in its log entry and with its record. All messages of such a frame are compressed together
with zlib at its fastest level. That halves the size even if values are random, at about 20 ns a
byte.

Accepts and their acknowledgements are not delayed by this, unless they share a tick with bulk
messages. Large frames are not compressed, and incompressible values cost only the compression of a
sample. Full copies of slots are not compressed, nor are messages that share a tick with them:
there are many, and compressing them took a third of the time that users had to wait.
"""

import zlib
from typing import Final

from kvstore.cluster.limits import FRAME_BYTES_MAX
from kvstore.cluster.replication.messages import (
    Chunk,
    Establish,
    Gap,
    Install,
    Promise,
    Pulled,
    SlotMessage,
)
from kvstore.wire.frames import LENGTH_BYTES, FrameError, encode_frame
from kvstore.wire.node_protocol import MESSAGES_MAX, Packed, SlotMessages, decode_frame

BULK: Final = frozenset((Establish, Gap, Install, Promise, Pulled))

PACK_BYTES_MIN: Final = 2_048
"""Frames below this size are not compressed: they take two packets at most."""

PACK_BYTES_MAX: Final = 262_144
"""Frames above this size are not compressed: that blocks the event loop for 20 to 40 ms per MB."""

SAMPLE_BYTES: Final = 16_384
"""Size of the sample that is test-compressed; if it hardly shrinks, the frame is sent as it is."""

SHRINKS_BY_MIN: Final = 0.1
"""The fraction of the sample that compression must save."""

_LEVEL: Final = 1


def encode_slots(messages: list[SlotMessage]) -> bytes:
    """Encode a batch of replication messages as one frame, compressed if that is worthwhile.

    Only frames with messages that bring a replica up to date (the types in `BULK`) are compressed.

    Raises:
        FrameError: the frame exceeds the size limit before or after compression, or there are too
            many messages.
    """
    frame = encode_frame(SlotMessages(messages))
    if len(frame) < PACK_BYTES_MIN:
        return frame
    if len(messages) > MESSAGES_MAX:
        raise FrameError(f"{len(messages)} messages in one frame")
    kinds = {*map(type, messages)}
    if Chunk in kinds or kinds.isdisjoint(BULK):
        return frame
    body = memoryview(frame)[LENGTH_BYTES:]
    if len(body) > PACK_BYTES_MAX or (len(body) > 4 * SAMPLE_BYTES and not _shrinks(body)):
        return frame
    return encode_frame(Packed(zlib.compress(body, _LEVEL)))


def _shrinks(body: memoryview) -> bool:
    middle = len(body) // 2
    sample = zlib.compress(body[middle : middle + SAMPLE_BYTES], _LEVEL)
    return len(sample) < (1 - SHRINKS_BY_MIN) * SAMPLE_BYTES


def unpack(packed: Packed) -> SlotMessages:
    """Decompress and decode a frame of replication messages, enforcing `FRAME_BYTES_MAX`.

    Raises:
        FrameError: the data is damaged, decompresses to more than `FRAME_BYTES_MAX` bytes, or is
            not a `SlotMessages` frame.
    """
    unzip = zlib.decompressobj()
    try:
        body = unzip.decompress(packed.data, FRAME_BYTES_MAX + 1)
    except zlib.error as error:
        raise FrameError(f"a packed frame is damaged: {error}") from error
    if len(body) > FRAME_BYTES_MAX or not unzip.eof or unzip.unused_data:
        raise FrameError("a packed frame is cut off or over the limit")
    frame = decode_frame(body)
    if not isinstance(frame, SlotMessages):
        raise FrameError(f"a packed frame holds a {type(frame).__name__}")
    return frame
