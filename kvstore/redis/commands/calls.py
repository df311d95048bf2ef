"""Run a sequence of commands, such as the body of a MULTI, in one transaction."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any, NamedTuple

from kvstore.redis.commands.table import Command
from kvstore.redis.errors import RedisError, ScriptPending, TooManyConflicts
from kvstore.redis.execution.units import Wait
from kvstore.redis.protocol.replies import NULL_ARRAY
from kvstore.redis.storage.missing import Missing
from kvstore.redis.storage.transaction import Transaction

if TYPE_CHECKING:
    from collections.abc import Sequence

    from kvstore.redis.storage.records import Head

Call = tuple[Command, list[bytes]]


class LastRun(NamedTuple):
    """The timestamp that a command used in its last run, and the state of its keys at that time.

    ``heads`` has the main record of each of the command's keys; None for an absent key.
    """

    now_ms: int
    heads: list[Head | None]


class Calls:
    """Runs a sequence of Redis commands, such as the body of a MULTI, in one transaction.

    A command that fails changes nothing. If a command needs a record that is not cached, the
    remaining commands still run, so that one request can fetch all missing records.
    `Transaction.carry_out` raises the collected misses at the end.

    If the sequence has to wait for a Lua script, all its commands run again afterwards. The
    script's result can be reused only if the commands before it write the same data again. So
    reruns are made repeatable:

    - Given the same data, each run makes the same random choices.
    - Expiry times and stream entry ids depend on the clock. So a command's timestamp is saved, and
      reused if the command's keys have not changed since then. Saving begins at the second wait.
      The first wait might only be for a Lua process to start, with no result to reuse yet.
    """

    def __init__(self, calls: Sequence[Call]) -> None:
        self._calls = calls
        self._seed = random.getrandbits(60)
        self._begun_ms = 0
        self._was_suspended = False
        self._times: dict[int, LastRun] = {}
        """The last run of each command, by the command's index."""

    def __call__(self, tx: Transaction) -> list[Any]:
        """Run the commands and return their replies."""
        self._begun_ms = self._begun_ms or tx.now_ms
        answers: list[Any] = []
        times: dict[int, LastRun] = {}
        for number, (command, arguments) in enumerate(self._calls):
            try:
                now_ms = tx.now_ms
                if self._was_suspended and not command.name.startswith("eval"):
                    times[number] = self._time_of(tx, number)
                    now_ms = times[number].now_ms
                inner = Transaction(tx.cache, now_ms, tx, self._seed + number)
                inner.begun_ms = self._begun_ms
                answer = command.carry_out(inner, arguments)
                tx.merge(inner)
            except Missing as missing:
                tx.missed.append(missing)
                continue
            except ScriptPending:  # all commands will run again
                self._was_suspended = True
                self._times |= times
                raise
            except TooManyConflicts:  # contention never fails only a part of a MULTI
                raise
            except RedisError as error:
                answer = error
            answers.append(NULL_ARRAY if isinstance(answer, Wait) else answer)
        return answers

    def _time_of(self, tx: Transaction, number: int) -> LastRun:
        command, arguments = self._calls[number]
        now = LastRun(tx.now_ms, [tx.peek(name) for name in command.keys_of(arguments)])
        before = self._times.get(number, now)
        return before if before.heads == now.heads else now
