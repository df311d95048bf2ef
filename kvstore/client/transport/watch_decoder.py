"""Decodes what a watch's connection receives, and reports the progress of long frames.

A watch takes a node's heartbeats as proof that the connection works. On a slow link they wait
behind a long frame, so the arriving bytes of that frame take their place.
"""

from collections.abc import Callable, Sequence
from typing import Final

from kvstore.client.exchange import PartialFrame
from kvstore.wire.frames import FrameDecoder
from kvstore.wire.protocol import ToClient

PROGRESS_INTERVAL_S: Final = 1.0
"""Seconds without a complete frame after which arriving bytes are reported, as often as heartbeats
(`kvstore.node.watching.HEARTBEAT_MS`)."""


class WatchDecoder:
    """Wraps a connection's decoder. `now` is a monotonic clock in seconds."""

    def __init__(self, decoder: FrameDecoder[ToClient], now: Callable[[], float]) -> None:
        self._decoder = decoder
        self._now = now
        self._reported_at = now()

    def feed(self, data: bytes) -> Sequence[ToClient | PartialFrame]:
        """Add received bytes. Return the completed frames, or a `PartialFrame` if one is due.

        Raises:
            FrameError: the data is not a frame of this protocol.
        """
        frames = self._decoder.feed(data)
        now = self._now()
        if not frames and now - self._reported_at < PROGRESS_INTERVAL_S:
            return []
        self._reported_at = now
        return frames or [PartialFrame(self._decoder.buffered_bytes)]
