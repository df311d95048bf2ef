"""EVAL: runs a script as a command of a transaction (`lua.script_state` has the phases).

Scripts run in other processes (`kvstore.redis.lua`), so they cannot stop or harm the gateway. A
script gets its declared keys with its job, and requests other keys and pages while it runs. It
returns its write set, which is merged into the transaction like that of any other command.

If a requested record is not in the gateway's cache, the script continues as if the record did not
exist. Its group then loads all missing records in one request, and the script runs again. If each
record leads to the next, that would take one run for each record. So after a few runs the script
waits while the gateway loads what it requests.

The gateway blocks while a short script runs. A slower script leaves its group and continues in the
background. When it has ended, its transaction joins a later group. The outcome is used there if the
script's inputs are unchanged; otherwise the script runs again, in the end under the partition's
lock (`Partition.write`).
"""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from kvstore.common.redis_keys import Node, PageId
from kvstore.common.tasks import start_awaited
from kvstore.errors import KVError
from kvstore.redis.commands.table import command, integer
from kvstore.redis.errors import RedisError, ScriptPending, TooManyConflicts
from kvstore.redis.lua.jobs import (
    SPECULATIVE_RUN_S_MAX,
    CursorQuestion,
    Guess,
    Job,
    Needs,
    Outcome,
    State,
)
from kvstore.redis.lua.process import Process, Processes
from kvstore.redis.lua.script_state import Phase, ScriptState
from kvstore.redis.protocol.replies import Encoded
from kvstore.redis.storage.missing import Missing
from kvstore.redis.storage.transaction import UNKNOWN, CacheView, Transaction

RUN_S_MAX: Final = 5.0
"""Time limit of one run."""

NAMES_MAX: Final = 10_000
"""Limit on the number of keys that a script may read."""

RESTARTS_MAX: Final = 20
TRIES_S_MAX: Final = 30.0
"""A transaction fails as a whole once one of its scripts has exceeded both retry limits. This
needs inputs that change despite the partition's lock, such as a channel's subscriber count."""


class Script:
    """One EVAL call of a Lua script. The object is reused when its transaction is retried.

    Args:
        processes: The pool of Lua processes in which the script runs.
        protocol: The version of the Redis protocol (RESP) that the client uses.
    """

    def __init__(self, processes: Processes, protocol: int) -> None:
        self.state: Final = ScriptState()
        self._processes = processes
        self._protocol = protocol
        self._held: dict[tuple[PageId, int], Node] = {}
        """Stored pages that the script has read, kept in case the cache evicts them."""
        self._salt: bytes | None = None
        """The salt of the transaction that used the outcome, if the outcome creates collections."""
        self._background: asyncio.Task[None]
        """The task that serves the running script. Only valid in the phase BACKGROUND."""
        self._restarts = 0
        self._tries_until = time.monotonic() + TRIES_S_MAX

    def __call__(self, tx: Transaction, source: bytes, keys: bytes, *rest: bytes) -> Any:
        """Execute an EVAL command in the transaction `tx`, and return the Lua script's reply.

        A retry of the transaction calls this method again. The script's previous result is then
        reused if the data that the script read has not changed.

        Args:
            tx: The transaction, which receives the script's reads and writes.
            source: The Lua code.
            keys: The `numkeys` argument of EVAL: the number of key names, in decimal digits.
            rest: The key names, followed by the script's other arguments.

        Raises:
            RedisError: the script has failed.
            ScriptPending: the script is still running, or no Lua worker process is free yet.
            Missing: the script needs records that are not in the cache.
        """
        state = self.state
        names = rest[: integer(keys)]
        arguments = rest[integer(keys) :]
        # Even a script that reads nothing gets one key in its read set. Otherwise the transaction
        # might send no request, and no node would check that the client's access token is still
        # valid and may read this database.
        depends = names[:1] or (b"",)
        state.needs.names.update(names, depends)
        tx.cache.held.update(self._held)
        if state.phase is Phase.FINISHED and self._salt not in (None, tx.cache.salt):
            state.invalidate()  # the ids of its new collections were in a draft that is now garbage
        has_run = False
        while True:
            if state.phase is Phase.FAILED:
                raise state.error
            if state.phase is Phase.BACKGROUND:
                raise ScriptPending(self._background)
            inputs = self._current_inputs(tx)
            if state.phase is Phase.FINISHED and state.is_valid_for(inputs):
                return self._use_outcome(tx, depends)
            # If earlier commands of the transaction have missed records, the inputs may be wrong.
            # One speculative run is enough to find out which records the script needs.
            if tx.missed and (state.phase is Phase.FINISHED or has_run):
                raise Missing
            if state.phase is Phase.FINISHED or state.has_conflict:
                self._restart(tx)
            has_run = True
            job = Job(
                source=source,
                keys=names,
                arguments=arguments,
                protocol=self._protocol,
                state=inputs,
                seed=tx.seed,
                now_ms=tx.now_ms,
                now_us=self._processes.next_us(tx.now_ms),
                is_time_known=tx.is_time_known,
                ttl_refusal=tx.ttl_refusal,
                run_s_max=SPECULATIVE_RUN_S_MAX if tx.missed else RUN_S_MAX,
            )
            self._run(tx, job)

    def _restart(self, tx: Transaction) -> None:
        """Prepare to rerun the Lua script, because data that it read has changed.

        Raises:
            TooManyConflicts: there were more than `RESTARTS_MAX` restarts, and the EVAL call has
                also lasted longer than `TRIES_S_MAX`.
        """
        self._restarts += 1
        if self._restarts > RESTARTS_MAX and time.monotonic() > self._tries_until:
            raise TooManyConflicts
        tx.cache.script_restarts += 1
        self.state.restart()

    def _current_inputs(self, tx: Transaction) -> State:
        """Return all records that the script has requested, as the transaction sees them.

        Raises:
            Missing: some of them must be loaded first.
        """
        needs = self.state.needs
        missed = self.state.missed
        if len(needs.names) > NAMES_MAX:
            raise RedisError(f"ERR a script can read {NAMES_MAX:,} keys at most; it wrote nothing")
        inputs = self._look_up(tx, needs)
        lacks = needs.without(inputs)
        if self.state.phase is Phase.FINISHED:  # `_use_outcome` has these loaded before the commit
            guessed = lacks.names & missed.names
            inputs.heads.update(dict.fromkeys(guessed))
            lacks.names.difference_update(guessed)
        pages = dict(lacks.pages & missed.pages)
        if lacks.names or pages or lacks.prefixes:
            missed.pages.clear()  # the next run requests those again that still exist
            tx.read_pages.update(needs.pages)
            raise Missing(needs.names if pages else lacks.names, pages, lacks.prefixes)
        return inputs

    def _look_up(self, tx: Transaction, needs: Needs) -> State:
        """Return the data that a Lua script requests (`needs`), as far as it is in memory.

        The data comes from the writes of `tx` and from the gateway's cache. The rest is left out.
        """
        cache = tx.cache
        found = State(
            {name: head for name in needs.names if (head := tx.peek(name)) is not UNKNOWN},
            {page: node for page in needs.pages if (node := tx.peek_page(*page)) is not None},
            {prefix: tx.names(prefix) for prefix in needs.prefixes if prefix in cache.listings},
            {channel: cache.listeners(channel) for channel in needs.channels},
        )
        self._held |= {page: cache.held[page] for page in found.pages if page in cache.held}
        return found

    def _use_outcome(self, tx: Transaction, depends: Sequence[bytes]) -> Any:
        """Add the finished Lua script's reads and writes to `tx`, and return the script's reply.

        Args:
            tx: The transaction of the EVAL call.
            depends: Fallback keys, which are added to the read set if the script has read no key.

        Raises:
            RedisError: the script has failed. Its writes are discarded.
        """
        outcome = self.state.outcome
        with suppress(Missing):  # `Transaction.execute` raises it at the end
            tx.find_all(outcome.read or depends)
        tx.read_pages.update(outcome.read_pages)
        if outcome.error is not None:
            raise RedisError(outcome.error)
        tx.merge(outcome.changes)
        self.state.record_use()
        self._salt = tx.cache.salt if outcome.changes.created else None
        return Encoded(outcome.answer)

    def _run(self, tx: Transaction, job: Job) -> None:
        """Run the script in a Lua process and wait for it. A slow run moves to the background."""
        process = self._processes.acquire()
        if process is None:
            raise ScriptPending(self._processes.available())
        self._salt = None
        waits = self.state.start(job.state, is_speculative=bool(tx.missed))
        try:
            process.send(job)
            while not waits and (seconds := self._processes.blocking_left_s) > 0:
                self._handle(process, tx, process.receive(seconds))
                if self.state.phase is not Phase.RUNNING:
                    return
        except OSError, EOFError:
            self.state.lose_process(self._processes.end(process))
            return
        except BaseException:
            self._abandon(process)
            raise
        self.state.detach()
        self._background = start_awaited(self._serve(process, tx, loads=waits))
        # A callback, because a task that is cancelled before its first step runs no `finally`.
        self._background.add_done_callback(lambda task: self._on_task_done(task, process))

    async def _serve(self, process: Process, tx: Transaction, *, loads: bool) -> None:
        """Answer the requests of a slow Lua script in a background task, until the script ends.

        Args:
            process: The Lua process that runs the script.
            tx: The transaction in which the script started.
            loads: Whether to read records from the store if the script requests them and they are
                not in the gateway's cache.
        """
        state = self.state
        try:
            while True:
                message = process.receive(0)
                may_load = loads and not any(state.missed) and len(state.needs.names) <= NAMES_MAX
                if isinstance(message, Needs) and may_load:
                    self._reply(process, message, await self._load(tx, message))
                else:
                    self._handle(process, tx, message)
                if state.phase is not Phase.BACKGROUND:
                    return
                if message is None:
                    readable = asyncio.Event()
                    process.watch(readable.set)
                    await readable.wait()
                else:
                    await asyncio.sleep(0)
        except OSError, EOFError:
            state.lose_process(self._processes.end(process))

    def _on_task_done(self, task: asyncio.Task[None], process: Process) -> None:
        """Abort the Lua script if the background task that served it has ended before the script.

        That happens if the task fails, or is cancelled because the client has disconnected.
        """
        if task is self._background and self.state.phase is Phase.BACKGROUND:
            self._abandon(process)

    def _abandon(self, process: Process) -> None:
        self._processes.end(process)
        self.state.discard()

    def _handle(
        self,
        process: Process,
        tx: Transaction,
        message: Needs | Guess | CursorQuestion | Outcome | None,
    ) -> None:
        """Handle a message from the Lua process that runs a script.

        Requests for records are answered from memory only, so this never waits for the cluster.
        """
        match message:
            case Outcome():
                self._processes.release(process)
                self.state.finish(message)
            case Needs():
                self._reply(process, message, self._look_up(tx, message))
            case Guess():
                self.state.record_guess(message.names)
            case CursorQuestion(about):
                cursors = tx.cache.cursors
                if isinstance(about, int):
                    process.send(cursors.place_of(about))
                else:
                    process.send(cursors.number_for(about))
            case None:
                pass

    def _reply(self, process: Process, needs: Needs, found: State) -> None:
        self.state.record_request(needs, found)
        process.send(found)

    async def _load(self, tx: Transaction, needs: Needs) -> State:
        """Return the records that a script requests, reading uncached ones from the store."""
        found = self._look_up(tx, needs)
        lacks = needs.without(found)
        # Keep the loaded keys out of the shared cache. There they could change the data seen by a
        # group of commands that is being executed at the same time.
        cache = CacheView({}, tx.cache.pages)
        assert tx.cache.read is not None
        with suppress(KVError):  # the script misses the records, and its group gets the error
            await tx.cache.read(cache, Missing(lacks.names, dict(lacks.pages), lacks.prefixes))
        found.add(self._look_up(Transaction(cache, tx.now_ms), lacks))
        return found


def _find_keys(arguments: Sequence[bytes]) -> list[bytes]:
    number = integer(arguments[1])
    if number < 0:
        raise RedisError("ERR Number of keys can't be negative")
    if number > len(arguments) - 2:
        raise RedisError("ERR Number of keys can't be greater than number of args")
    return list(arguments[2 : 2 + number])


# EVAL script numkeys [key ...] [arg ...]. A session replaces the function with a `Script`.
command("eval", -3, finds=_find_keys)(Script.__call__)
command("eval_ro", -3, finds=_find_keys, reads=True)(Script.__call__)
