"""Commands with their arguments, and how several of them run in one transaction."""

from __future__ import annotations

import random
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


class Calls:
    """Commands that run one after the other in a transaction. One that fails has changed nothing.

    After one has missed a record, the others run all the same, to find out what they need.
    `Transaction.carry_out` raises all of it in the end.

    In the same state each run makes the same random choices and writes the same revisions of pages.
    So a script behind other commands need not run again.
    """

    def __init__(self, calls: Sequence[Call]) -> None:
        self._calls = calls
        self._seed = random.getrandbits(60)
        self._begun_ms = 0

    def __call__(self, tx: Transaction) -> list[Any]:
        """Run the commands and return their answers."""
        self._begun_ms = self._begun_ms or tx.now_ms
        answers: list[Any] = []
        for number, (command, arguments) in enumerate(self._calls):
            inner = tx.inner(self._seed + number)
            inner.begun_ms = self._begun_ms
            try:
                answer = command.carry_out(inner, arguments)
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
