"""A partition, the keys that share one hash tag: queues their commands for group commit.

All commands that have arrived become one group (`groups`), whose write set is one atomic batch
(`committer`). While that batch is being replicated, the next commands queue up: a batch costs the
nodes about the same for one command as for ten.

Read-only commands normally bypass the groups. They read a snapshot from the store and reply.

A watch delivers the notifications of other gateways: published messages, and the keys that now have
an item for a blocked command. Subscribers cannot watch all partitions of a spread database, so its
main partition stores all messages. Any other hands them over between its commit and its replies.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from kvstore.client import WatchEvent
from kvstore.common.log import get_logger
from kvstore.common.redis_keys import NOTIFICATION, Head, Watched
from kvstore.common.tasks import shielded, start_logged, start_restarting
from kvstore.errors import AuthError, KVError, OutcomeUnknown
from kvstore.redis.errors import (
    RedisError,
    ScriptPending,
    TooManyConflicts,
    UnknownOutcome,
    gateway_fault,
)
from kvstore.redis.execution.attempts import ATTEMPTS_MAX, Attempts
from kvstore.redis.execution.committer import Committer
from kvstore.redis.execution.groups import Group
from kvstore.redis.execution.subscriptions import Subscriptions
from kvstore.redis.execution.units import TIMED_OUT, Unit
from kvstore.redis.storage import absences, notifications
from kvstore.redis.storage.cache import PageCache
from kvstore.redis.storage.cursors import Cursors
from kvstore.redis.storage.missing import Missing
from kvstore.redis.storage.removal import remove_draft, remove_pages
from kvstore.redis.storage.snapshots import Repair
from kvstore.redis.storage.store import Store
from kvstore.redis.storage.transaction import CacheView, Transaction

log = get_logger(__name__)

GATHER_S: Final = 0.003
"""After a batch that took longer than this, the next group waits this long for more commands.

Most clients that were just answered send their next command at once. Without the wait they would
miss the next batch, and have to wait for two slow batches.
"""

PAUSE_S: Final = 1.0
"""The delay before blocked commands run again after a failed group, or a watch is retried."""

TIMER_MARGIN_S: Final = 0.003
"""Added to the timeout of a blocking command, which in Redis never ends early.

uvloop rounds both its clock and each delay to milliseconds, so its timers can fire early.
"""

STARVING_CONFLICTS: Final = 5
STARVING_S: Final = 1.0
"""Work outside of a group (a read-only command, or a slow script) takes the partition's lock after
this many conflicts, or once it has had a conflict and has lasted this long."""


class Partition:
    """Runs the commands for one partition: the keys that are stored under the same hash tag.

    Args:
        store: The client of the cluster.
        tag: The key prefix of the partition's records.
        gateway: The id of this gateway, used to recognise the change notifications that it wrote
            itself.
        subscriptions: The receivers of published messages.
        cursors: The positions of open scans.
        main: The database's main partition, unless this is that partition.
    """

    def __init__(
        self,
        store: Store,
        tag: bytes,
        gateway: bytes,
        subscriptions: Subscriptions,
        cursors: Cursors,
        main: Partition | None = None,
    ) -> None:
        self.tag: Final = tag
        self._store = store
        self._gateway = gateway
        self._subscriptions = subscriptions
        self._count_listeners = partial(subscriptions.count, (main or self).tag)
        self._cursors = cursors
        self._main = main
        self._page_cache = PageCache(store, tag)
        self._committer = Committer(store, tag, gateway, self._page_cache, is_main=main is None)
        self._queue: deque[Unit] = deque()
        """Units that wait for a group."""
        self._blocked: dict[Unit, None] = {}
        """Blocked commands, such as BRPOP, the longest waiting first."""
        self._filled: set[bytes] = set()
        """Keys that may have an item for a blocked command."""
        self._has_missed_notifications = False
        """Whether notifications may have been missed since the current group began."""
        self._worker: asyncio.Task[None] | None = None
        """Commits one group after the other while there is work."""
        self._expected = 0
        """The size of the next group if every client that was just answered sends a command."""
        self._gathered = asyncio.Event()
        """Set when the next group need not wait for more commands."""
        self._listener: asyncio.Task[None] | None = None
        self._cleaner: asyncio.Task[None] | None = None

    @property
    def idle(self) -> bool:
        """Whether this partition (shard) has no background task, so its object can be discarded."""
        return self._worker is None and self._listener is None and self._cleaner is None

    @property
    def waiting(self) -> int:
        """Number of blocked commands, such as BRPOP."""
        return len(self._blocked)

    async def close(self) -> None:
        """Cancel all background tasks of this partition (shard), and wait until they end."""
        tasks = [task for task in (self._worker, self._listener, self._cleaner) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # -- commands --------------------------------------------------------------------------

    async def read(self, run: Callable[[Transaction], Any], names: Iterable[bytes]) -> Any:
        """Run a read-only command on a snapshot.

        Args:
            run: The command.
            names: The keys in the command's arguments.
        """
        cache = self._view({})
        attempts = Attempts(self._page_cache, cache)
        await self._store.clock.refresh(self.tag)
        tx = Transaction(cache, now_ms=0)
        missing = Missing(names)
        began = time.monotonic()
        conflicts = 0
        repair = Repair.NEW_AND_ABSENT
        while True:
            if _is_starving(conflicts, began):
                if await self._committer.turns.may_lock():
                    return await self._read_under_lock(run, cache)
                repair = Repair.NEW
            # Each request has all heads, so that the last request alone decides about the snapshot.
            missing.names |= cache.heads.keys()
            missing.absences |= cache.absences.keys()
            is_unchanged = await attempts.read(missing, tx, repair=repair)
            is_snapshot = attempts.is_snapshot(missing.names)
            if not is_snapshot and not await self._page_cache.validate(cache, missing.names):
                conflicts += 1
                continue
            tx = Transaction(cache, self._store.clock.now_ms())
            try:
                while isinstance(answer := _run_read_only(run, tx), ScriptPending):
                    await answer.ready  # the snapshot stays valid meanwhile
                    tx = Transaction(cache, self._store.clock.now_ms())
                return answer
            except Missing as more:
                missing = more
            if not is_unchanged:  # the pages will probably change again before they are read
                conflicts += 1
                missing.pages |= tx.read_pages

    async def _read_under_lock(self, run: Callable[[Transaction], Any], cache: CacheView) -> Any:
        def run_with_pinned_pages(tx: Transaction) -> Any:
            tx.cache.held.update(cache.held)
            return _run_read_only(run, tx)

        answer = await self.write_unit(Unit(run_with_pinned_pages, cache.heads, needs_lock=True))
        if isinstance(answer, RedisError):
            raise answer
        return answer

    def _view(self, heads: dict[bytes, Head | None]) -> CacheView:
        return CacheView(
            heads,
            self._page_cache.pages,
            listeners=self._count_listeners,
            read=self._page_cache.read,
            cursors=self._cursors,
            salt=self._committer.salt,
        )

    async def watch(self, names: Sequence[bytes]) -> list[Watched]:
        """Return the current versions of keys for WATCH, so that EXEC can detect changes."""
        for _ in range(ATTEMPTS_MAX):
            watched = await absences.watch(self._store, self.tag, names)
            if watched is not None:
                return watched
        raise TooManyConflicts

    async def write(self, run: Callable[[Transaction], Any], names: Iterable[bytes]) -> Any:
        """Queue a command for group commit. Return its reply or `RedisError` after the commit.

        Args:
            run: The command.
            names: The keys in the command's arguments.
        """
        unit = Unit(run, names)
        began = time.monotonic()
        conflicts = 0
        # A slow Lua script is taken out of its commit group, so that it delays no other command,
        # and is queued again when it has finished. If concurrent writes keep invalidating its
        # result, the script is instead run within its group, under a lock on the partition.
        while isinstance(answer := await self.write_unit(unit), ScriptPending):
            if unit.has_restarted:
                conflicts += 1
            await answer.ready
            unit = Unit(run, unit.names, needs_lock=_is_starving(conflicts, began))
        return answer

    async def write_unit(self, unit: Unit, wait_s: float = 0.0) -> Any:
        """Queue a command, or several that commit together, and wait for the reply.

        A blocking command, such as BRPOP on an empty list, is retried when its keys change, until
        it has a reply or times out.

        Args:
            unit: The command or commands to run, with their keys.
            wait_s: The timeout of a blocking command in seconds; 0 means no timeout.

        Returns:
            The reply, or `TIMED_OUT` if a blocking command timed out.
        """
        self._queue.append(unit)
        self._begin_group()
        timer = None
        if wait_s:
            delay_s = wait_s + TIMER_MARGIN_S
            timer = asyncio.get_running_loop().call_later(delay_s, unit.end_wait, TIMED_OUT)
        try:
            return await unit.answer
        finally:
            self._blocked.pop(unit, None)
            if timer is not None:
                timer.cancel()

    # -- notifications of other gateways ---------------------------------------------------

    async def listen(self) -> None:
        """Start watching the notifications of other gateways; returns once the watch is active."""
        if self._listener is None:
            started: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._listener = start_restarting(partial(self._listen, started), "gateway watch")
            self._started = started
        await shielded(self._started)

    async def _listen(self, started: asyncio.Future[None]) -> None:
        while True:
            try:
                async with self._store.watch(self.tag + NOTIFICATION) as events:
                    if not started.done():
                        started.set_result(None)
                    self.refill_all()
                    async for event in events:
                        if event.type == "reset":
                            break  # the stored messages would follow, also those already delivered
                        await self._on_notification(event)
            except AuthError as error:
                self._listener = None
                if started.done():
                    log.warning("may no longer watch the other gateways", error=str(error))
                else:
                    started.set_exception(error)
                return
            except KVError as error:
                log.warning("cannot watch the other gateways, will retry", error=str(error))
                await asyncio.sleep(PAUSE_S)

    async def _on_notification(self, event: WatchEvent) -> None:
        if event.type == "delete":  # an old notification has expired
            return
        if event.type != "put":  # "superseded": a notification was missed
            self.refill_all()
            return
        notification = notifications.decode(event.value)
        if notification.gateway == self._gateway:
            return
        if self._subscriptions.channels or self._subscriptions.patterns:
            messages = await notifications.read_messages(self._store, self.tag, notification)
            self._subscriptions.deliver(messages)
        self.refill(notification.filled)

    def refill(self, names: Iterable[bytes]) -> None:
        """Retry the blocked commands, such as BRPOP, on keys that another gateway has changed."""
        for name in names:
            self._page_cache.heads.pop(name, None)
            # While the worker runs, a command of its group may be about to block.
            if self._blocked or self._worker:
                self._filled.add(name)
        if self._blocked:
            self._begin_group()

    def refill_all(self) -> None:
        """Retry all blocked commands, such as BRPOP.

        This is needed when key change notifications from other gateways may have been missed.
        """
        self._has_missed_notifications = True
        self.refill({name for unit in self._blocked for name in unit.waits_for})

    # -- groups ----------------------------------------------------------------------------

    def _begin_group(self) -> None:
        """Start committing the queued commands, unless the commit task is already running.

        All commands that arrive in this event loop iteration are committed as one group.
        """
        if self._worker is None:
            self._worker = start_restarting(self._work, "group commit")
        elif len(self._queue) >= self._expected:
            self._gathered.set()

    async def _work(self) -> None:
        while self._queue or (self._filled and self._blocked):
            await self._gather()
            self._has_missed_notifications = False
            await self._execute_group()
            if self._has_missed_notifications:  # also retry the commands that have just blocked
                self.refill_all()
        self._worker = None
        if (self._committer.garbage or self._committer.drafts) and self._cleaner is None:
            self._cleaner = start_logged(self._clean(), "removal of unused pages")

    async def _gather(self) -> None:
        """If the last commit was slow, wait briefly so that more commands can share the next one.

        Waiting pays off because clients usually send their next command as soon as they get a
        reply.
        """
        if self._committer.batch_s > GATHER_S and len(self._queue) < self._expected:
            self._gathered.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(GATHER_S):
                    await self._gathered.wait()

    async def _execute_group(self) -> None:
        cache = self._view(self._page_cache.heads)
        group = Group(cache, self._queue, self._blocked, self._filled)
        self._filled = set()
        self._expected = 0
        try:
            await self._committer.commit(group)
            if group.tx.messages:
                await self._publish(group.tx.messages)
            self._expected = len(self._queue) + group.settle()
        except Exception as error:
            for name in group.tx.read_set | group.tx.heads.keys():
                cache.heads.pop(name, None)
            group.fail(
                answer_to(error), is_unknown=isinstance(error, OutcomeUnknown | UnknownOutcome)
            )
            asyncio.get_running_loop().call_later(PAUSE_S, self.refill_all)
            if not isinstance(error, KVError | RedisError):
                log.exception("a command has failed in an unexpected way")
        finally:
            self._filled |= group.left
            self._page_cache.trim(group.tx)

    async def _publish(self, messages: list[tuple[bytes, bytes]]) -> None:
        """Deliver the messages of a group that has committed.

        Raises:
            UnknownOutcome: the main partition may not have stored them.
        """
        if self._main is None:
            if self.tag in self._subscriptions.sources:  # a token may write what it may not read
                self._subscriptions.deliver(messages)
            return
        answer = await self._main.write(lambda tx: tx.messages.extend(messages), [])
        if isinstance(answer, RedisError):
            log.warning("cannot publish the messages of a transaction", error=str(answer))
            raise UnknownOutcome

    async def _clean(self) -> None:
        """Remove the stored pages of deleted collections, and of uncommitted large writes."""
        drafts = self._committer.drafts
        garbage = self._committer.garbage
        try:
            while drafts and self._worker is None:  # a running group may still need its draft
                await remove_draft(self._store, self.tag, drafts[0])
                del drafts[0]
            while garbage:
                await remove_pages(self._store, self.tag, garbage[0])
                del garbage[0]
        except KVError as error:
            log.warning("cannot remove the pages of a deleted key, will retry", error=str(error))
        finally:
            self._cleaner = None


def _is_starving(conflicts: int, began: float) -> bool:
    is_overdue = conflicts > 0 and time.monotonic() - began > STARVING_S
    return is_overdue or conflicts >= STARVING_CONFLICTS


def _run_read_only(run: Callable[[Transaction], Any], tx: Transaction) -> Any:
    """Run a read-only command and return its reply, or `ScriptPending` for an unfinished script."""
    try:
        answer = tx.execute(run)
    except ScriptPending as pending:
        return pending
    if tx.writes:
        raise RedisError("ERR Write commands are not allowed from read-only scripts.")
    return answer


def answer_to(error: Exception) -> RedisError:
    """Convert an exception into the error reply for a client."""
    if isinstance(error, RedisError):
        return error
    if isinstance(error, OutcomeUnknown):
        return UnknownOutcome()
    if isinstance(error, KVError):
        return RedisError(f"ERR {error}")
    return gateway_fault()
