"""How long a call, a `Lock` or a decision waits for a lock or a pause: rules 23 and 29.

A lock normally lasts for a few fsyncs, so waiting is cheaper than a refusal and a retry. But a lock
whose home has failed lasts until that slot is back. Calls that waited for it would use up the
node's limit of requests, and their callers would only learn of a timeout. So nothing waits for more
than a second, or for a lock that is older than that, and the refusal names the home. With slow
disks, the time for the fsyncs of one transaction is added (rule 37).

Waiters are looked at in the order of their arrival whenever an obstacle has gone. One that meets
another obstacle keeps its place and its deadline.
"""

from typing import TYPE_CHECKING

from kvstore.cluster.limits import LOCK_WAIT_MS_MAX
from kvstore.cluster.replication.locks import Waiter
from kvstore.cluster.replication.slot import HELD_CALLS_MAX, Call
from kvstore.cluster.replication.speeds import TRANSACTION_STEPS
from kvstore.cluster.transactions import deadlocks, failures

if TYPE_CHECKING:
    from collections.abc import Iterator

    from kvstore.cluster.operations import Failed, Operation
    from kvstore.cluster.replication.context import Context
    from kvstore.cluster.replication.locks import Obstacle, SlotLocks
    from kvstore.cluster.transactions.host import Host


class Waiting:
    """Manages the requests that wait for locked or paused keys in the slots this node leads."""

    def __init__(self, host: Host, ctx: Context) -> None:
        self._host = host
        self._ctx = ctx
        self.waits_total = 0

    def add(self, locks: SlotLocks, waiter: Waiter) -> Failed | None:
        """Add a request to the slot's queue of requests that wait for keys, and return None.

        Return an error instead if the wait has timed out or could deadlock, or if the queue is
        full.
        """
        if (failed := self.refusal(locks, waiter)) is not None:
            return failed
        if len(locks.waiters) >= HELD_CALLS_MAX:
            return failures.too_many_waiters(locks.slot.number, waiter.obstacle)
        locks.waiters.append(waiter)
        self.waits_total += 1
        return None

    def add_call(self, locks: SlotLocks, call: Call, op: Operation, obstacle: Obstacle) -> None:
        """Queue a client's call until its keys are free, or fail the call if it cannot wait.

        ``op`` is the part of the call that concerns this slot. ``obstacle`` names the locked or
        paused key that the call waits for.
        """
        failed = self.add(locks, Waiter(call, op, obstacle, self._ctx.now_ms))
        if failed is None:
            self._ctx.out.waited.append(call.ticket)
        else:
            self._ctx.out.answers.append((call.ticket, failed))

    def refusal(self, locks: SlotLocks, waiter: Waiter) -> Failed | None:
        """Return an error if a lock wait has timed out or could deadlock, otherwise None."""
        holder = waiter.obstacle.holder
        now_ms = self._ctx.now_ms
        since_ms = waiter.since_ms if holder is None else min(waiter.since_ms, holder.since_ms)
        late_ms = now_ms - since_ms - LOCK_WAIT_MS_MAX
        is_overdue = late_ms >= 0 and late_ms >= self._allowance_ms(locks, waiter.obstacle)  # R23
        # R29: a coordination never waits for a pause, since the reader may wait for its locks
        meets_pause = holder is None and type(waiter.subject) is not Call
        if is_overdue or meets_pause:
            return failures.blocked(waiter.obstacle, self._host, now_ms)
        if holder is not None and not deadlocks.may_wait(waiter.subject, holder):  # R24
            return failures.BUSY_WITH_LARGE if holder.is_large else failures.BUSY
        return None

    def _allowance_ms(self, locks: SlotLocks, obstacle: Obstacle) -> int:
        homes = [] if obstacle.holder is None else [obstacle.holder.intent.id.home]
        return TRANSACTION_STEPS * self._host.commit_ms([locks.slot.number, *homes])

    def release(self, locks: SlotLocks) -> Iterator[tuple[Waiter, Failed | None]]:
        """Dequeue the requests whose lock wait has ended, and yield each as (request, error).

        The error is None if the request can run now. The caller must run each request before it
        advances the iterator, because a request may lock keys that the next one needs.
        """
        locks.must_resume = False
        for waiter in list(locks.waiters):
            if locks.slot.role is not locks.primary:  # R4: the others have been redirected
                return
            failed = None
            if (obstacle := locks.obstacle(waiter.subject, waiter.op)) is not None:
                waiter.obstacle = obstacle
                if (failed := self.refusal(locks, waiter)) is None:
                    continue
            locks.waiters.remove(waiter)
            yield waiter, failed
