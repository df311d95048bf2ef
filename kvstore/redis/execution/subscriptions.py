"""The subscribers at this gateway, and the delivery of published messages to them.

As in Redis, channels belong to no database. But a message is stored in the database of its
publisher, and a subscriber receives it through a watch with its own access token. So the nodes
decide which databases a subscriber hears.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Final

from kvstore.redis.protocol.patterns import matcher
from kvstore.redis.protocol.replies import Push


class Subscriptions:
    """The Pub/Sub subscribers with one access token at this gateway, by channel and by pattern.

    Args:
        of_all_tokens: A function that returns the subscriptions of each token at this gateway.
    """

    def __init__(self, of_all_tokens: Callable[[], Iterable[Subscriptions]] = tuple) -> None:
        self.channels: defaultdict[bytes, dict[Callable[[Push], None], None]] = defaultdict(dict)
        self.patterns: defaultdict[bytes, dict[Callable[[Push], None], None]] = defaultdict(dict)
        self.sources: frozenset[bytes] = frozenset()
        """The tags of the partitions whose messages the token may read. Empty until it listens."""
        self.of_all_tokens: Final = of_all_tokens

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

    def count(self, source: bytes, channel: bytes) -> int:
        """Return how many subscribers at this gateway a message reaches, with any token.

        Args:
            source: The tag of the partition that stores the message.
            channel: The message's channel.
        """
        return sum(one._count_own(channel) for one in self.of_all_tokens() if source in one.sources)

    def _count_own(self, channel: bytes) -> int:
        matching = [
            len(receivers)
            for pattern, receivers in self.patterns.items()
            if matcher(pattern)(channel)
        ]
        return len(self.channels.get(channel, ())) + sum(matching)
