"""Commands with their arguments, and how several of them run in one transaction."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from kvstore.redis.commands.table import Command
from kvstore.redis.errors import Later, RedisError
from kvstore.redis.missing import Missing
from kvstore.redis.replies import NULL_ARRAY
from kvstore.redis.units import Wait

if TYPE_CHECKING:
    from collections.abc import Sequence

    from kvstore.redis.transaction import Transaction

Call = tuple[Command, list[bytes]]


def run_calls(tx: Transaction, calls: Sequence[Call]) -> list[Any]:
    """Carry out commands one after the other. One that fails has changed nothing.

    After one has missed a record, the others run all the same, to find out what they need.
    `Transaction.carry_out` raises all of it in the end.
    """
    answers: list[Any] = []
    for number, (command, arguments) in enumerate(calls):
        inner = tx.inner(number)
        try:
            answer = command.run(inner, *arguments)
            tx.merge(inner)
        except Missing as missing:
            tx.missed.append(missing)
            continue
        except Later:  # all of them run again
            raise
        except RedisError as error:
            answer = error
        answers.append(NULL_ARRAY if isinstance(answer, Wait) else answer)
    return answers
