"""The subscribers at this gateway, and the delivery of published messages to them."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from kvstore.redis.protocol.patterns import matcher
from kvstore.redis.protocol.replies import Push

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


class Subscriptions:
    """The Pub/Sub subscribers of one Redis database at this gateway, by channel and by pattern."""

    def __init__(self) -> None:
        self.channels: defaultdict[bytes, dict[Callable[[Push], None], None]] = defaultdict(dict)
        self.patterns: defaultdict[bytes, dict[Callable[[Push], None], None]] = defaultdict(dict)

    def deliver(self, messages: Iterable[tuple[bytes, bytes]]) -> None:
        """Send each message to the subscribers of its channel, and of patterns that match it.

        A message is a pair ``(channel, text)``.
        """
        for channel, text in messages:
            for receive in list(self.channels.get(channel, ())):
                receive(Push([b"message", channel, text]))
            for pattern, receivers in list(self.patterns.items()):
                if matcher(pattern)(channel):
                    for receive in list(receivers):
                        receive(Push([b"pmessage", pattern, channel, text]))

    def count(self, channel: bytes) -> int:
        """Return how many subscribers of this gateway a message on this channel reaches."""
        matching = [
            len(receivers)
            for pattern, receivers in self.patterns.items()
            if matcher(pattern)(channel)
        ]
        return len(self.channels.get(channel, ())) + sum(matching)
