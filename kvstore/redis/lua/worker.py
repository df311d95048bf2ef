"""The process that runs scripts. `kvstore.redis.lua.process.Process` starts it.

A job contains the script's declared keys. The worker requests other keys and pages from the
gateway, and returns the script's write set. If the gateway has not loaded a record, the script
continues as if the record did not exist. That reveals which other records it needs, and the gateway
loads them all in one request.

The worker caches the pages that recent scripts have used. A reference to a page includes its
revision (`kvstore.redis.storage.containers`), so a cached page is never used when it is stale.

The time limit is an alarm signal that kills the process. It therefore also works while Lua is busy
in C code, such as pattern matching, and after the gateway has died.
"""

import os
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import kvstore.redis.commands  # noqa: F401 - registers the commands
from kvstore.common.redis_keys import Node, PageId
from kvstore.redis.commands.table import COMMANDS, Command
from kvstore.redis.errors import RedisError
from kvstore.redis.execution.groups import DRAFT_BYTES_MAX, UNIT_BYTES_MAX
from kvstore.redis.execution.units import Wait
from kvstore.redis.lua.channel import Channel
from kvstore.redis.lua.compiler import flags_of
from kvstore.redis.lua.interpreter import NESTING_MAX, Interpreter
from kvstore.redis.lua.jobs import (
    MEMORY_BYTES_MAX,
    SPECULATIVE_RUN_S_MAX,
    CursorQuestion,
    Guess,
    Job,
    Needs,
    Outcome,
    State,
)
from kvstore.redis.protocol.replies import NULL_ARRAY, PONG, encode_reply
from kvstore.redis.storage.cache import forget_oldest, keep_page
from kvstore.redis.storage.cursors import CURSOR_MAX, Cursors
from kvstore.redis.storage.missing import Missing
from kvstore.redis.storage.transaction import UNKNOWN, CacheView, Changes, Transaction
from kvstore.redis.storage.tree import PAGE_BYTES

UNKNOWN_KEYS_MAX: Final = 16
"""After this many keys that the gateway had not loaded, a run assumes further keys are absent."""

PAGES_KEPT_MAX: Final = 256


class GatewayCursors(Cursors):
    """A Lua process's proxy for the Redis gateway's table of SCAN cursors.

    The cursors stay in the gateway, so that a client can continue a scan that a script began.
    """

    def __init__(self, ask: Callable[[CursorQuestion], Any]) -> None:
        self._ask = ask

    def number_for(self, place: bytes) -> int:
        """Ask the Redis gateway for a numeric SCAN cursor for the scan position ``place``."""
        return int(self._ask(CursorQuestion(place)))

    def place_of(self, number: int) -> bytes | None:
        """Return the scan position for the SCAN cursor ``number``; None if the cursor is unknown.

        This asks the Redis gateway that started this Lua process, which stores the cursors.
        """
        if not 0 < number <= CURSOR_MAX:  # a huge integer could not be encoded in a message
            return None
        place: bytes | None = self._ask(CursorQuestion(number))
        return place


class Worker:
    """Runs Lua scripts inside a child process of the Redis gateway.

    It also executes the Redis commands that a script issues, as with ``redis.call``.

    Args:
        channel: The connection to the gateway, from which the worker requests stored data.
    """

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._pages: dict[PageId, tuple[int, Node]] = {}
        """Cache of the most recently used pages."""
        self._interpreter = Interpreter(self._call)
        self._job: Job
        self._tx: Transaction
        self._calls = 0
        self._unknown_keys = 0
        self._unchecked_bytes = 0
        """Bytes written since the size of the write set was last checked."""
        self._lacking: set[tuple[PageId, int]] = set()
        """Pages that this run has requested and the gateway had not loaded."""

    def execute(self, job: Job) -> Outcome:
        """Run a Lua script; return its reply or error, its read set and its uncommitted writes."""
        self._job = job
        self._calls = 0
        self._lacking = set()
        self._unknown_keys = 0
        cache = CacheView({}, self._pages, self._listeners, cursors=GatewayCursors(self._ask))
        tx = Transaction(cache, job.now_ms)
        tx.is_time_known = job.is_time_known
        tx.ttl_refusal = job.ttl_refusal
        self._tx = tx
        self._learn(job.state)
        answer = b""
        error = None
        try:
            value = self._interpreter.run(job.source, job.keys, job.arguments)
            answer = encode_reply(value, job.protocol)
        except RedisError as fault:
            error = str(fault)
        changes = Changes(tx.heads, tx.pages, tx.owners, tx.created, tx.messages, tx.filled)
        if error is not None:
            changes = Changes(heads={}, pages={}, owners={}, created=set(), messages=[], filled={})
        return Outcome(answer, error, changes, tx.read_set, tx.read_pages)

    def clean_up(self) -> None:
        """Prepare this process for the next Lua script.

        Cache the B+ tree pages that the last script read or wrote, and replace the Lua interpreter
        if it uses too much memory.
        """
        for (page, revision), node in self._tx.cache.held.items():
            keep_page(self._pages, page, (revision, node))
        for page, written in self._tx.pages.items():
            keep_page(self._pages, page, written)
        forget_oldest(self._pages, PAGES_KEPT_MAX)
        if self._interpreter.is_large:
            self._interpreter = Interpreter(self._call)

    def _call(self, texts: Sequence[bytes]) -> Any:
        """Run one Redis command for a Lua script. A command that fails changes nothing.

        `texts` is the command's name, followed by its arguments.

        Raises:
            RedisError: the command fails, or is not allowed in scripts.
        """
        if not texts:
            raise RedisError("ERR Please specify at least one argument for this redis lib call")
        name, *arguments = texts
        lowered = name.decode("latin-1").lower()
        if lowered == "time":
            if self._job.ttl_refusal:  # a script may compute a deadline from it
                raise RedisError(f"ERR {self._job.ttl_refusal}")
            return [b"%d" % part for part in divmod(self._job.now_us, 1_000_000)]
        if lowered == "ping" and not arguments:
            return PONG
        if lowered in ("ping", "echo") and len(arguments) == 1:
            return arguments[0]
        known = COMMANDS.get(lowered)
        if known is None or lowered.startswith("eval"):
            raise RedisError(f"ERR {lowered!r} is not a command that scripts can call here")
        if not known.accepts(len(arguments)) and (known.arity > 0 or len(arguments) < known.most):
            raise RedisError("ERR Wrong number of args calling Redis command from script")
        if not known.reads:
            self._check_write(known)
        answer = self._run(known, arguments)
        return NULL_ARRAY if isinstance(answer, Wait) else answer

    def _check_write(self, command: Command) -> None:
        if b"no-writes" in flags_of(self._job.source) and command.name != "xread":
            raise RedisError("ERR Write commands are not allowed from read-only scripts.")
        if self._unchecked_bytes > MEMORY_BYTES_MAX // 8:
            if sum(self._tx.length()) > UNIT_BYTES_MAX + DRAFT_BYTES_MAX:  # as for any command
                raise RedisError("ERR not enough memory: the script writes too much")
            self._unchecked_bytes = 0

    def _run(self, command: Command, arguments: list[bytes]) -> Any:
        self._calls += 1
        while True:
            inner = self._tx.inner(hash((self._job.seed, self._calls)))
            inner.missed.clear()
            try:
                answer = command.execute(inner, arguments)
            except Missing as missing:
                if not self._request_missing(missing):
                    # The run is invalid, but continues in order to find more missing pages.
                    empty = CacheView(
                        dict.fromkeys(command.keys_of(arguments)), {}, cursors=inner.cache.cursors
                    )
                    return command.run(Transaction(empty, inner.now_ms), *arguments)
            else:
                if inner.writes:
                    self._unchecked_bytes += sum(inner.length()) + PAGE_BYTES * len(inner.pages)
                self._tx.merge(inner)
                return answer

    def _request_missing(self, missing: Missing) -> bool:
        """Ask the Redis gateway for the keys and B+ tree pages that a script needs but lacks.

        Return whether all pages in `missing` arrived.
        """
        names = {name for name in missing.names if self._tx.peek(name) is UNKNOWN}
        needs = Needs(
            names, {*missing.pages.items()} - self._lacking, missing.prefixes, channels=set()
        )
        if any(needs):
            if self._unknown_keys < UNKNOWN_KEYS_MAX or needs.pages or needs.prefixes:
                state = self._ask(needs)
            else:
                self._ask(Guess(names))
                state = State.empty()
            lacks = needs.without(state)
            self._unknown_keys += len(lacks.names)
            # The gateway has not read these keys from the store yet. The script continues as if
            # they did not exist.
            state.heads.update(dict.fromkeys(lacks.names))
            state.listings.update({prefix: [] for prefix in lacks.prefixes})
            self._learn(state)
            self._lacking |= lacks.pages
            if any(lacks) and signal.getitimer(signal.ITIMER_REAL)[0] > SPECULATIVE_RUN_S_MAX:
                signal.setitimer(signal.ITIMER_REAL, SPECULATIVE_RUN_S_MAX)
        return self._lacking.isdisjoint(missing.pages.items())

    def _learn(self, state: State) -> None:
        cache = self._tx.cache
        cache.heads.update(state.heads)
        cache.fresh.update(state.heads)  # the gateway has decided whether they have expired
        cache.held.update(state.pages)
        cache.listings.update(state.listings)

    def _listeners(self, channel: bytes) -> int:
        counts = self._job.state.listeners
        if channel not in counts:
            needs = Needs(names=set(), pages=set(), prefixes=set(), channels={channel})
            counts.update(self._ask(needs).listeners)
        return counts[channel]

    def _ask(self, question: Needs | Guess | CursorQuestion) -> Any:
        """Send a message to the Redis gateway, and return its reply.

        A `Guess` only says which keys the script assumes to be absent. It gets no reply, so the
        result is None. Time spent waiting does not count against the running script's time limit.
        """
        seconds, _ = signal.setitimer(signal.ITIMER_REAL, 0)
        try:
            self._channel.send(question)
            return None if isinstance(question, Guess) else self._channel.receive()
        finally:
            signal.setitimer(signal.ITIMER_REAL, max(seconds, 1e-6))


def main(arguments: Sequence[str]) -> None:
    """Run Lua scripts for the Redis gateway, until it disconnects or the idle timeout passes.

    Args:
        arguments: Two file descriptors, then the idle timeout in seconds. The first descriptor
            carries the messages to and from the gateway. On the second, this process writes one
            byte whenever it begins a script.
    """
    sys.setrecursionlimit(10 * NESTING_MAX)
    channel = Channel(int(arguments[0]))
    receipts = int(arguments[1])
    idle_s_max = float(arguments[2])
    worker = Worker(channel)
    with suppress(EOFError, ConnectionError):
        channel.send(None)  # ready
        while channel.has_message(idle_s_max):
            os.write(receipts, b".")
            job = channel.receive()
            signal.setitimer(signal.ITIMER_REAL, job.run_s_max)
            outcome = worker.execute(job)
            signal.setitimer(signal.ITIMER_REAL, 0)
            channel.send(outcome)
            worker.clean_up()


if __name__ == "__main__":
    main(sys.argv[1:])
