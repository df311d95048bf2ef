"""Error replies for Redis clients. The first word of each message is its error code."""

from asyncio import Future
from typing import Final


class RedisError(Exception):
    """An error reply to a client, in the form ``CODE text``."""


class ScriptPending(RedisError):
    """A script has not finished. The command must be retried once `ready` completes."""

    def __init__(self, ready: Future[None]) -> None:
        super().__init__("ERR the script has not ended")
        self.ready: Final = ready


class TooManyConflicts(RedisError):
    """Other writers keep changing the keys. The whole command or transaction has had no effect."""

    def __init__(self) -> None:
        super().__init__(
            "ERR other clients are changing these keys too fast; nothing was written, try again"
        )


class UnknownOutcome(RedisError):
    """The error reply when it is unknown whether a command's writes were committed.

    The gateway must not retry the command, because it could then take effect twice.
    """

    def __init__(self) -> None:
        super().__init__("ERR no quorum answered in time; the command may have been carried out")


class WrongKind(RedisError):
    """The key holds another type than the command needs."""

    def __init__(self) -> None:
        super().__init__("WRONGTYPE Operation against a key holding the wrong kind of value")


def syntax_error() -> RedisError:
    """Return the error for options that a command does not know."""
    return RedisError("ERR syntax error")


def not_an_integer() -> RedisError:
    """Return the error for an argument that is not a 64-bit integer."""
    return RedisError("ERR value is not an integer or out of range")


def not_a_float() -> RedisError:
    """Return the error for an argument that is not a valid float."""
    return RedisError("ERR value is not a valid float")


def gateway_fault() -> RedisError:
    """Return the error for a command that has failed in an unexpected way."""
    return RedisError("ERR internal error in the gateway; see its log")
