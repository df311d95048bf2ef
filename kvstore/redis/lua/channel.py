"""The connection between a gateway and a process that runs its scripts.

A message is one byte for its type, followed by its fields as MessagePack.
"""

import selectors
from multiprocessing.connection import Connection
from types import NoneType
from typing import Any, Final

import msgspec

from kvstore.common.redis_keys import encode
from kvstore.redis.lua.jobs import CursorQuestion, Guess, Job, Needs, Outcome, State

_TYPES: Final = Job, State, Needs, Guess, CursorQuestion, Outcome, int, bytes, NoneType
_DECODERS: Final = [msgspec.msgpack.Decoder(one).decode for one in _TYPES]


class Channel:
    """One end of the message connection between the Redis gateway and a Lua process.

    Args:
        descriptor: The file descriptor of a blocking socket. Closing the channel closes it.
    """

    def __init__(self, descriptor: int) -> None:
        self.descriptor: Final = descriptor
        self._connection = Connection(descriptor)
        self._selector = selectors.DefaultSelector()  # `Connection.poll` makes one for each call
        self._selector.register(descriptor, selectors.EVENT_READ)

    def send(self, message: Any) -> None:
        """Send a message.

        Raises:
            OSError: the other process has ended.
        """
        self._connection.send_bytes(bytes([_TYPES.index(type(message))]) + encode(message))

    def has_message(self, seconds: float) -> bool:
        """Block for at most `seconds`; return whether `receive` would return or raise at once."""
        return bool(self._selector.select(seconds))

    def receive(self) -> Any:
        """Return the next message.

        Raises:
            EOFError, OSError: the other process has ended.
        """
        data = memoryview(self._connection.recv_bytes())
        return _DECODERS[data[0]](data[1:])

    def close(self) -> None:
        """Close the connection."""
        self._selector.close()
        self._connection.close()
