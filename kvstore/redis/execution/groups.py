"""Group commit: runs queued commands in memory, one after the other, in one transaction.

The write set of a *group* becomes one atomic batch. After a conflict or a cache miss the whole
group runs again, so a command must change nothing but its transaction.

A blocking command, such as ``BLPOP``, returns `Wait` if it finds no item. It runs again in each
group that fills one of its keys. So a waiting client gets its item in the batch that stores it.
"""

import random
from typing import TYPE_CHECKING, Any, Final

from kvstore.cluster.limits import ATOMIC_WRITES_MAX, FRAME_BYTES_MAX
from kvstore.common.log import get_logger
from kvstore.redis.errors import RedisError, ScriptPending, gateway_fault
from kvstore.redis.execution.units import Unit, Wait
from kvstore.redis.storage.missing import Missing
from kvstore.redis.storage.transaction import UNKNOWN, CacheView, Transaction

if TYPE_CHECKING:
    from collections import deque
    from collections.abc import Iterator

    from kvstore.redis.storage.clock import Clock

log = get_logger(__name__)

GROUP_WRITES_MAX: Final = 256
"""A group takes no more commands once its batch has this many records."""

UNIT_WRITES_MAX: Final = ATOMIC_WRITES_MAX - 2 * GROUP_WRITES_MAX
"""Limit on the read set plus the write set of one command or transaction, in records."""

GROUP_BYTES_MAX: Final = FRAME_BYTES_MAX // 2
"""A group takes no more commands once its values have this many bytes."""

UNIT_BYTES_MAX: Final = FRAME_BYTES_MAX * 3 // 4
"""Limit on the write set of one command or transaction. The rest of the frame is for short values,
which are not counted, and for the other commands of the group."""

DRAFT_BYTES_MAX: Final = 128 * 1_048_576
"""Limit on the new collections of one command or transaction, which are stored before the
batch (`kvstore.redis.storage.drafts`)."""


class Group:
    """Redis commands that are committed together in one atomic batch (group commit).

    They are queued as `Unit` objects: a single command, or several that must commit together.

    Args:
        cache: The cached records of the partition (shard) that the commands use.
        queue: The units that wait to be committed. The first call of `run` takes some of them.
        blocked: The units that wait for an item, such as a BRPOP; the longest waiting first.
        filled: The keys that have received items, and whose blocked units have not been retried
            yet. The items were added by another gateway, or by an earlier group that reached its
            size limit.
    """

    def __init__(
        self, cache: CacheView, queue: deque[Unit], blocked: dict[Unit, None], filled: set[bytes]
    ) -> None:
        self._cache = cache
        self._queue = queue
        self._blocked = blocked
        self._filled = filled
        self._units: list[Unit] = []
        """The units taken from the queue."""
        self._seen: dict[Unit, None] = {}
        """All units that have run in this group, including blocked ones and earlier attempts."""
        self._results: dict[Unit, Any] = {}
        self._bytes = 0
        """The size of the write set."""
        self._has_filled = False
        """Whether the last unit added an item that a blocked command may be waiting for."""
        self.left: set[bytes] = set()
        """Keys with new items whose blocked commands must be retried by the next group."""
        self.tx = Transaction(cache, now_ms=0)
        """The transaction of the latest run."""
        self.sole_unit = queue[0] if queue and queue[0].needs_lock else None
        """The next queued unit if it needs the lock, else None. That unit runs alone."""
        if self.sole_unit is not None:
            self._units.append(queue.popleft())

    @property
    def pending_script(self) -> ScriptPending | None:
        """The unfinished Lua script that this group of commands must wait for, or None.

        Normally a group does not wait for a slow script. The group commits its other commands, and
        the script's command joins a later group.

        The exception is a group that was formed to run one command, or one MULTI block, under the
        partition's lock (`sole_unit`). That group keeps the lock and waits, so that other writers
        do not change the script's inputs.
        """
        result = None if self.sole_unit is None else self._results.get(self.sole_unit)
        return result if isinstance(result, ScriptPending) else None

    def run(self, clock: Clock) -> Missing | None:
        """Execute a group of queued commands against the gateway's cache, without committing.

        Returns the records that the commands need and the cache lacks, or None if there are none.
        """
        self.tx = Transaction(self._cache, clock.now_ms())
        self.tx.is_time_known = clock.is_known
        self.tx.ttl_refusal = clock.ttl_refusal
        self._results = {}
        self._bytes = 0
        self.left = set()
        missing = None
        if self.sole_unit is not None:
            self.left |= self._filled
        elif self._filled:
            missing = self._serve_blocked(self._filled)
        for unit in self._dequeue_units():
            if unit.answer.done():  # its client has disconnected
                continue
            unit_missing = self._run_one(unit)
            if missing is None:
                missing = unit_missing
            elif unit_missing is not None:
                missing.add(unit_missing)
        if missing is None and self.tx.filled:
            return self._serve_blocked(set())
        return missing

    def _dequeue_units(self) -> Iterator[Unit]:
        """Take commands from the queue until this commit is full, and yield each as a `Unit`.

        A `Unit` is one command, or several that must commit together, such as a MULTI block.
        """
        # When the group runs again after a conflict or a cache miss, it takes at most as many units
        # as before. It may take fewer, because the size of a unit's writes is unknown until the
        # unit runs without a cache miss.
        most = len(self._units) or len(self._queue)
        if self._units:
            self.reopen()
        while (
            len(self._units) < most
            and self.tx.size < GROUP_WRITES_MAX
            and self._bytes <= GROUP_BYTES_MAX
            and (not self._queue[0].needs_lock or self._queue[0] is self.sole_unit)
        ):
            self._units.append(self._queue.popleft())
            yield self._units[-1]

    def take_queue(self) -> None:
        """Take all queued commands without running them, so that `fail` answers them."""
        self._units += self._queue
        self._queue.clear()

    def reopen(self) -> None:
        """Put the commands that were taken for this commit back at the front of the queue.

        The next `run` takes them again, and may add commands that were queued in the meantime.
        """
        self._queue.extendleft(reversed(self._units))
        for unit in self._units:
            self._seen.pop(unit, None)
        self._units = []

    def _run_one(self, unit: Unit) -> Missing | None:
        inner = self.tx.inner(random.getrandbits(60))
        reads_before = len(self.tx.read_set)
        restarts_before = self._cache.script_restarts
        self._seen[unit] = None
        unit.is_parked = False
        try:
            result = inner.execute(unit.run)
            length = inner.length()
            if inner.writes or unit is not self.sole_unit:  # a large read alone needs no batch
                check_size(inner.size - reads_before, *length)
            others_bytes = self._bytes
            self._bytes += sum(length)
            # A large value is committed alone, or each conflict of another unit would resend it.
            is_alone = len(self._units) == 1 and others_bytes <= GROUP_BYTES_MAX // 8
            if self._bytes > GROUP_BYTES_MAX and not is_alone and unit in self._units:
                self._units.remove(unit)
                self._queue.appendleft(unit)
                del self._seen[unit]
                return None
            self.tx.merge(inner)
            self._has_filled = bool(inner.filled)
        except Missing as missing:  # read all keys of the unit in the same request
            missing.names |= {name for name in unit.names if name not in self._cache.heads}
            self.tx.merge(inner)  # all run again; this lets later units find their cache misses
            return missing
        except RedisError as error:
            result = error
        except Exception:  # a bug in one command must not fail the others
            log.exception("a command has failed in an unexpected way")
            result = gateway_fault()
        finally:
            unit.has_restarted |= self._cache.script_restarts > restarts_before
        if isinstance(result, Wait):
            unit.waits_for = result.names
            unit.notices_deletion = result.notices_deletion
        self._results[unit] = result
        return None

    def _serve_blocked(self, filled_before: set[bytes]) -> Missing | None:
        """Retry the blocked commands, such as BRPOP, whose keys have received new items.

        These are the keys in `filled_before`, and the keys to which the commands of the current
        commit have added items. The command that has waited longest runs first.

        Stops at the first command that needs records that are not cached, and returns which records
        those are. Otherwise returns None.
        """
        has_new_items = bool(filled_before or self.tx.filled)
        while has_new_items:
            has_new_items = False
            filled = filled_before | self.tx.filled.keys()
            for unit in (*self._blocked, *self._results):
                names = [name for name in unit.waits_for if name in filled]
                if not names:
                    continue
                # Once this group has emptied a key, skip the other commands that wait for it.
                if not unit.notices_deletion and all(map(self._has_deleted, names)):
                    continue
                if unit.answer.done() or not unit.may_wait or self._has_reply(unit):
                    continue
                if self.tx.size > GROUP_WRITES_MAX:
                    self.left.update(names)
                    continue
                missing = self._run_one(unit)
                if missing is not None:
                    return missing
                if self._has_filled:  # it has moved an item to another list
                    has_new_items = True
                    break
        return None

    def _has_deleted(self, name: bytes) -> bool:
        """Return whether the transaction that is being built has deleted the Redis key `name`."""
        # Look only at the transaction's own writes. The cache can be stale: another gateway might
        # have added items to a key that is cached as absent.
        return self.tx.heads.get(name, UNKNOWN) is None

    def _has_reply(self, unit: Unit) -> bool:
        """Return whether a command has a reply from the latest `run`, and is no longer blocked."""
        return unit in self._results and not isinstance(self._results[unit], Wait)

    def settle(self) -> int:
        """Deliver the replies after a commit, and return their number.

        Commands that must keep waiting, such as BRPOP on an empty list, join the blocked commands.
        """
        replies = 0
        for unit in self._seen:
            result = self._results.get(unit, _STILL_BLOCKED)
            if isinstance(result, Wait):
                unit.run = result.then or unit.run
                self._park(unit)
            else:
                self._blocked.pop(unit, None)
                unit.finish(result)
                replies += 1
        return replies

    def fail(self, error: RedisError, *, is_unknown: bool) -> None:
        """Reply with `error` to this group's commands, after their commit has failed.

        Commands that were blocked before the group began, such as a waiting BRPOP, normally stay
        blocked. But if such a command popped an item in this group and the commit's outcome is
        unknown (`is_unknown`), it gets the error too: the item might have been removed.
        """
        for unit in self._units:
            unit.finish(error)
        for unit in self._seen:
            if is_unknown and self._has_reply(unit):
                unit.finish(error)
            self._park(unit)

    def _park(self, unit: Unit) -> None:
        unit.is_parked = True
        if unit.timeout_answer is not None:
            unit.finish(unit.timeout_answer)
        if not unit.answer.done():
            self._blocked.setdefault(unit)


_STILL_BLOCKED: Final = Wait(())


def check_size(count: int, length: int, draft_length: int) -> None:
    """Check that one Redis command or MULTI block is small enough to be committed atomically.

    Args:
        count: The number of store records that it reads or writes in the commit.
        length: The size in bytes of the values that it writes in the commit.
        draft_length: The size in bytes of the collections (such as lists or hashes) that it
            creates. These have a separate limit, because they can be stored before the commit.

    Raises:
        RedisError: a limit is exceeded.
    """
    if length > UNIT_BYTES_MAX or draft_length > DRAFT_BYTES_MAX:
        raise RedisError("ERR this is too long to be stored at once; nothing was written")
    if count > UNIT_WRITES_MAX:
        raise RedisError(
            f"ERR this needs {count:,} records at once, the limit is {UNIT_WRITES_MAX:,}; nothing "
            "was written, do it in parts"
        )
