"""Run a sequence of commands, such as the body of a MULTI, in one transaction."""

import random
from collections.abc import Sequence
from typing import Any, NamedTuple

from kvstore.common.redis_keys import Head
from kvstore.redis.commands.table import Command
from kvstore.redis.errors import RedisError, ScriptPending, TooManyConflicts
from kvstore.redis.execution.units import Wait
from kvstore.redis.protocol.replies import NULL_ARRAY
from kvstore.redis.storage.missing import Missing
from kvstore.redis.storage.transaction import Transaction

Call = tuple[Command, list[bytes]]


class LastRun(NamedTuple):
    """The clock reading and the data that a Redis command saw when it last ran.

    A retry on unchanged data reuses the clock reading, so that it computes the same expiry times.

    Attributes:
        now_ms: The Unix time that the command used as the current time.
        heads: The value, expiry time and version of each of its keys; None for an absent key.
    """

    now_ms: int
    heads: list[Head | None]


class Calls:
    """Runs a sequence of Redis commands, such as the body of a MULTI, in one transaction.

    A command that fails changes nothing, and the remaining commands still run.

    To retry the transaction, call the same object again. Given the same data, the commands then
    make the same random choices, as in SPOP.
    """

    def __init__(self, calls: Sequence[Call]) -> None:
        self._calls = calls
        # While a slow Lua script runs, the transaction is suspended. Afterwards all commands run
        # again. The script's result can be reused only if the commands before it write the same
        # data as before. So the commands keep their random seed and their timestamps.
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
                # Timestamps are saved only from the second suspension on. The first might only be a
                # wait for a Lua process to start, when there is no script result to reuse yet.
                if self._was_suspended and not command.name.startswith("eval"):
                    times[number] = self._time_of(tx, number)
                    now_ms = times[number].now_ms
                inner = Transaction(tx.cache, now_ms, tx, self._seed + number)
                inner.begun_ms = self._begun_ms
                answer = command.execute(inner, arguments)
                tx.merge(inner)
            except Missing as missing:
                # Run the remaining commands too, so that one request can load all uncached records.
                # `Transaction.execute` raises the collected misses at the end.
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
        # Expiry times and stream entry ids depend on the timestamp, so a new timestamp would change
        # what the command writes.
        return before if before.heads == now.heads else now
