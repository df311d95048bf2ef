"""PUBLISH.

The message reaches subscribers after its commit group has committed. So a message in a ``MULTI`` is
delivered only if the other commands have taken effect.
"""

from typing import Any

from kvstore.redis.commands.strings import STRING_BYTES_MAX
from kvstore.redis.commands.table import NO_KEYS, command
from kvstore.redis.errors import RedisError
from kvstore.redis.storage.transaction import Transaction


@command("publish", 3, keys=NO_KEYS)
def publish(tx: Transaction, channel: bytes, text: bytes) -> Any:
    """PUBLISH channel message."""
    if len(text) > STRING_BYTES_MAX:
        raise RedisError(
            f"ERR the message has {len(text):,} bytes, the limit is {STRING_BYTES_MAX:,}"
        )
    tx.check_time()  # the stored message has a time to live
    tx.messages.append((channel, text))
    return tx.cache.listeners(channel)
