"""Helpers for blocking commands: build the `Wait` result that retries a command later."""

from collections.abc import Callable, Sequence
from typing import Any

from kvstore.redis.commands.strings import kind_of
from kvstore.redis.commands.table import integer
from kvstore.redis.execution.units import Wait
from kvstore.redis.protocol.replies import NULL_ARRAY
from kvstore.redis.storage.transaction import Transaction


def wait_for(
    names: Sequence[bytes], kind: str, retry: Callable[[Transaction, Sequence[bytes]], Any]
) -> Wait:
    """Return a `Wait` that blocks a command until one of its keys has data for it.

    While the command is blocked, keys of another type are ignored.

    Args:
        names: The keys to wait on.
        kind: The Redis type that the command needs.
        retry: Retries the command on the keys of this type. Returns the reply, or None or a `Wait`
            to keep waiting.
    """

    def again(tx: Transaction) -> Any:
        fitting = [name for name in names if kind_of(tx.find(name)) == kind]
        answer = retry(tx, fitting) if fitting else None
        return Wait(names, again) if answer is None or isinstance(answer, Wait) else answer

    return Wait(names, again)


def wait_to_pop(kind: str, pop: Callable[..., Any], keys: bytes, rest: Sequence[bytes]) -> Wait:
    """Return a `Wait` that blocks BLMPOP or BZMPOP until one of its keys has an item to pop.

    Args:
        kind: The Redis type that the command needs.
        pop: The non-blocking form of the command: LMPOP or ZMPOP.
        keys: The number of keys.
        rest: The keys and the arguments that follow them.
    """
    count = integer(keys)

    def retry(tx: Transaction, names: Sequence[bytes]) -> Any:
        popped = pop(tx, b"%d" % len(names), *names, *rest[count:])
        return None if popped is NULL_ARRAY else popped

    return wait_for(rest[:count], kind, retry)
