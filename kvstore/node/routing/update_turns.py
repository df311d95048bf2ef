"""Per-key FIFO queues that let contending `Client.update` callers take turns.

`Client.update` reads a key and writes it if no other client did so in between. With many such
callers on one key, most attempts fail, and the callers that have just succeeded are the first to
try again, so others starve. A caller that has had a conflict therefore asks for a *turn* with its
next read. The primary's node answers that read when the previous caller has written the key, or
when that caller's turn has expired.

This is only about fairness. Whether a write succeeds is decided by its condition, as always, so
nothing depends on these queues: they are lost with the node, and plain writers ignore them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from kvstore.cluster.operations import Atomic, Check, Deleted, Done, Get, Number
from kvstore.cluster.placement.slots import slots_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from kvstore.cluster.operations import Operation, Result
    from kvstore.node.routing.pending_request import Ticket

TURN_MS_MAX: Final = 1_000
"""Maximum duration of a caller's turn to update a key, because the caller may have died."""


Caller = tuple[int, int]
"""A read's id: client id and operation number.

A caller that retries, perhaps through another node, keeps its id and its place in the queue.
"""


class _Turn:
    """The queue for one contended key: who may update it now, and whose reads are waiting."""

    def __init__(self, caller: Caller, until_ms: int) -> None:
        self.caller = caller
        self.until_ms = until_ms
        self.waiting: dict[Caller, Ticket] = {}


class UpdateTurns:
    """Queues callers that contend to read and then write a key, so that none of them starves.

    One caller at a time has the *turn* for a key. The reads of the others wait until that caller
    has written the key, or its turn has expired. Only the key's primary keeps a queue.

    Args:
        now_ms: Monotonic time in milliseconds.
        slot_count: The number of slots for user keys.
        allowance_ms: Returns the time that slow disks add to a turn for these keys (rule 37).
    """

    def __init__(
        self,
        now_ms: Callable[[], int],
        slot_count: int,
        allowance_ms: Callable[[list[bytes]], int] = lambda _: 0,
    ) -> None:
        self._allowance_ms = allowance_ms
        self._slot_count = slot_count
        self._now_ms = now_ms
        self.open: dict[bytes, _Turn] = {}
        """The current turn of each contended key."""

    def must_wait(self, ticket: Ticket, read: Get) -> bool:
        """Queue the read of a `Client.update` call if another caller is updating the same key.

        Return True if the read was queued. Return False if it can run now: its caller then has the
        turn for the key, and later callers wait. ``ticket`` identifies the read within its request.
        """
        turn = self.open.get(read.key)
        caller = _caller(ticket)
        if turn is None or (not turn.waiting and turn.until_ms <= self._now_ms()):
            self.open[read.key] = _Turn(caller, self._turn_end_ms(read))
            return False
        if caller == turn.caller:
            return False
        pending, _ = ticket
        pending.has_waited = True
        turn.waiting[caller] = ticket
        return True

    def after(self, ops: Sequence[Operation], results: Sequence[Result]) -> list[Ticket]:
        """Unblock the next waiting `Client.update` caller of each key that ``ops`` have written.

        Callers that update the same key take turns, and each waits in its initial read. Return the
        tickets (request handles) of the reads that may now run.
        """
        following = []
        for op, result in zip(ops, results, strict=True):
            if type(result) in (Done, Deleted, Number):
                following += self.end(self._released_keys(op))
        return following

    def _released_keys(self, op: Operation) -> list[bytes]:
        """Return the keys whose turns end when the successful write ``op`` is answered."""
        if not isinstance(op, Atomic):
            return [op.key]  # type: ignore[union-attr]
        first = op.writes[0].key
        if len(op.writes) == 1:
            return [first]  # a lone condition is how a caller gives up its turn
        # Other conditions only validate a transaction's reads, which may precede its write.
        keys = [write.key for write in op.writes if type(write) is not Check]
        if not op.across_slots:
            return keys
        # The turns in a participant end when that slot finishes the transaction.
        home, *slots = slots_of([first, *keys], self._slot_count)
        return [key for key, slot in zip(keys, slots, strict=True) if slot == home]

    def end(self, keys: Iterable[bytes]) -> list[Ticket]:
        """End the current client's turn to update each key, and give the turn to the next in line.

        An update is a read followed by a write. The read is held back until its client has the
        turn. The result lists the reads that may now run.
        """
        return [ticket for key in keys if key in self.open for ticket in self._pass_turn(key)]

    def overdue(self) -> list[Ticket]:
        """End the expired turns to update a key, and return the reads that can now run.

        `Client.update` callers that contend for a key take turns to read and write it. When a turn
        expires, the next waiting caller gets one. The result has the tickets (request handles) of
        the reads that were waiting for these new turns.
        """
        now_ms = self._now_ms()
        over = [key for key, turn in self.open.items() if turn.until_ms <= now_ms]
        return self.end(over)

    def _pass_turn(self, key: bytes) -> list[Ticket]:
        turn = self.open[key]
        while turn.waiting:
            turn.caller = next(iter(turn.waiting))
            pending, index = turn.waiting.pop(turn.caller)
            if pending.results[index] is None and pending.caller.is_open:
                read = pending.request.ops[index]
                assert isinstance(read, Get)
                turn.until_ms = self._turn_end_ms(read)
                if pending.deadline_ms >= self._now_ms() + min(read.turn_ms, TURN_MS_MAX) // 4:
                    # otherwise the read would time out before it could use its turn
                    return [(pending, index)]
        del self.open[key]
        return []

    def _turn_end_ms(self, read: Get) -> int:
        return self._now_ms() + min(read.turn_ms, TURN_MS_MAX) + self._allowance_ms([read.key])


def _caller(ticket: Ticket) -> Caller:
    pending, index = ticket
    request = pending.request
    return request.client, request.number + (request.offsets[index] if request.offsets else index)
