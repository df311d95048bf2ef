"""Units of work: one command, or several that commit together, such as those of a ``MULTI``."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, Final

from kvstore.redis.storage.transaction import Transaction


class Wait:
    """The result of a blocking command, such as ``BRPOP``, that has found no item.

    Args:
        names: The keys to wait for.
        then: The function to run when one of the keys has an item. If None, the original command
            runs again.
        notices_deletion: Whether the command is also retried when one of the keys is deleted.
    """

    def __init__(
        self,
        names: Iterable[bytes],
        then: Callable[[Transaction], Any] | None = None,
        *,
        notices_deletion: bool = False,
    ) -> None:
        self.names = frozenset(names)
        self.then = then
        self.notices_deletion = notices_deletion


TIMED_OUT: Final = object()
"""The result of a blocking command whose timeout has expired."""


class Unit:
    """One Redis command, or several that must commit together, with the future for the reply.

    Args:
        run: A function that runs the commands in a transaction.
        names: The keys in the commands' arguments.
        needs_lock: Whether the commands must run while their partition (shard) is locked against
            other gateways' writes. They then share their commit with no other queued command.
    """

    __slots__ = (
        "answer",
        "has_restarted",
        "is_parked",
        "may_wait",
        "names",
        "needs_lock",
        "notices_deletion",
        "run",
        "timeout_answer",
        "waits_for",
    )

    def __init__(
        self,
        run: Callable[[Transaction], Any],
        names: Iterable[bytes],
        *,
        needs_lock: bool = False,
    ) -> None:
        self.run = run
        self.names: Final = frozenset(names)
        self.needs_lock: Final = needs_lock
        self.answer: Final[asyncio.Future[Any]] = asyncio.get_running_loop().create_future()
        self.has_restarted = False
        """Whether one of its scripts has had to run again because its keys had changed."""
        self.waits_for: frozenset[bytes] = frozenset()
        """The keys on which the unit is blocked."""
        self.may_wait = True
        """False if the unit must not block, because its client may have disconnected."""
        self.notices_deletion = False
        """Whether the unit must also run again when a key in `waits_for` is deleted."""
        self.is_parked = False
        """Whether the unit is blocked and no group is currently running it."""
        self.timeout_answer: Any = None
        """The reply once the wait has ended, unless the current group still finds an item."""

    def end_wait(self, answer: Any) -> None:
        """Unblock a command such as BRPOP with the reply `answer`, for example on a timeout.

        If the command is trying to pop an item right now, that attempt finishes first, and `answer`
        is sent only if the attempt finds no item.
        """
        self.timeout_answer = answer
        if self.is_parked:
            self.finish(answer)

    def finish(self, answer: Any) -> None:
        """Set the reply, unless a reply is already set or the client has disconnected."""
        if not self.answer.done():
            self.answer.set_result(answer)
