"""Runs the slices of large requests. `bulk_traffic` has the rules that decide when."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import cast

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.large_values import PARTS
from kvstore.cluster.operations import READS, Code, Failed, Get, Operation, Put, Result, Scan
from kvstore.cluster.replication.space import RETRY_AFTER_MS
from kvstore.cluster.request_sizes import payload_bytes
from kvstore.cluster.slot_table import SlotTable
from kvstore.node.routing.answer_limits import answer_limit
from kvstore.node.routing.bulk_traffic import (
    LATE_SLICES,
    SLICE_BYTES,
    SLICE_OPERATIONS,
    BulkQueue,
    WriteWindow,
)
from kvstore.node.routing.pending_request import NO_ROOM, PendingRequest, Ticket

type WriteFirst = Callable[[bytes, bytes, Callable[[bool], None]], bool]

_NO_DISK_SPACE = Failed(
    Code.OVERLOADED, "the disk of this node has no room for it; nothing was written", RETRY_AFTER_MS
)


class Slices:
    """Carries out large requests slice by slice, and lets large writes wait for each other.

    Args:
        me: This node.
        table: The replication core: the state machine of this node's slots.
        slot_count: The number of slots for user keys.
        wake: Schedules a call of `advance`.
        now_ms: Monotonic time in milliseconds.
        write_first: Writes a large part to a file (`IncomingContent.write_first`).
        route: Gives operations to the core, or to the nodes that lead their slots.
        route_again: Routes an operation that has waited, unless it has a result by now.
        answer: Sets the result of an operation.
    """

    def __init__(
        self,
        me: NodeId,
        table: SlotTable,
        slot_count: int,
        wake: Callable[[], None],
        now_ms: Callable[[], int],
        write_first: WriteFirst,
        *,
        route: Callable[[Sequence[Ticket]], None],
        route_again: Callable[[Ticket], None],
        answer: Callable[[Ticket, Result], None],
    ) -> None:
        self._me = me
        self._table = table
        self._wake = wake
        self._write_first = write_first
        self._route = route
        self._route_again = route_again
        self._answer = answer
        self.queue = BulkQueue(self._run_slice, self._is_blocked, wake, slot_count)
        self.local_writes = WriteWindow(now_ms)
        """Limits the large writes that this node carries out itself."""
        self.forwarded_writes = WriteWindow(now_ms)
        """Limits the large writes that this node has forwarded.

        Writes forwarded to this node do not wait for this window, or two nodes could deadlock.
        """
        self._is_late = False
        """Whether the event loop lags, so that bulk work has to slow down."""
        self._late_slices = 0
        """Number of slices that may still run before the next timer tick, if the loop lags."""

    def advance(self) -> None:
        """Run the next slice of one queued request, if one can proceed.

        While the event loop lags, this is done at most `LATE_SLICES` times per timer tick.
        """
        if (self._late_slices > 0 or not self._is_late) and self.queue.advance():
            self._late_slices -= 1

    def tick(self, *, is_late: bool) -> None:
        """Begin a timer tick. ``is_late`` says that the timer is behind its schedule."""
        self._is_late = is_late
        self._late_slices = LATE_SLICES

    def _run_slice(self, pending: PendingRequest) -> bool:
        """Carry out the next batch of a request's operations; return whether it was the last."""
        ops = pending.request.ops
        reads = self._table.reads
        left = pending.left
        answer_bytes_max = answer_limit(pending)
        begin_bytes = reads.result_bytes
        begin_us = reads.waited_us
        written_bytes = 0
        work_bytes_max = reads.work_bytes + SLICE_BYTES
        if pending.snapshot is not None:
            if not pending.snapshot.prefetch(reads, work_bytes_max):
                pending.is_disk_bound = True
                return False
            self._route(((pending, 0),))
            return True  # the router queues the request again if it has more gets
        if not left:
            end = min(pending.next + SLICE_OPERATIONS, len(ops))
            left.extend(range(pending.next, end))
            pending.next = end
        if has_only_small_writes(pending):  # they cannot exceed `SLICE_BYTES`
            self._route([(pending, index) for index in left])
            left.clear()
        while left:
            index = left[0]
            op = ops[index]
            ticket = pending, index
            read_bytes = reads.result_bytes - begin_bytes
            if isinstance(op, Get | Scan):
                size = 0
                if pending.read_bytes + read_bytes > answer_bytes_max:
                    left.popleft()
                    self._answer(ticket, NO_ROOM)
                    continue
            else:
                size = payload_bytes((op,)) if pending.is_large else 0
                if size and self._is_blocked(pending):
                    break
            if reads.work_bytes + written_bytes >= work_bytes_max:
                pending.is_disk_bound |= reads.waited_us > begin_us
                break
            left.popleft()
            written_bytes += size
            if size:
                self.local_writes.begin(ticket, size)
                if self._writes_content_first(ticket, op):
                    continue
            self._route((ticket,))
        pending.read_bytes += reads.result_bytes - begin_bytes
        return not left and pending.next >= len(ops)

    def _writes_content_first(self, ticket: Ticket, op: Operation) -> bool:
        """If ``op`` stores a chunk of a large value, start writing that chunk to a file.

        This is done only if this node leads the chunk's slot and its disk is not full. Returns
        whether the write was started. If so, ``op`` is routed later, once the file is durable.
        """
        if type(op) is not Put or not op.key.startswith(PARTS):
            return False
        pending, index = ticket
        if self._table.leader_of(pending.slots[index]) != self._me:
            return False
        if self._me in self._table.disks.full:
            return False  # the core refuses the put, so its file would only use up the reserve
        content = cast("bytes", memoryview(op.value))
        return self._write_first(op.key, content, partial(self._on_content, ticket))

    def _on_content(self, ticket: Ticket, is_durable: bool) -> None:
        self._wake()
        if is_durable:
            self._route_again(ticket)
        else:
            self._answer(ticket, _NO_DISK_SPACE)

    def end_write(self, ticket: Ticket) -> None:
        """Record that an operation of a large request has its result."""
        self.local_writes.end(ticket, is_late=self._is_late)
        self.forwarded_writes.end(ticket, is_late=self._is_late)

    def _is_blocked(self, pending: PendingRequest) -> bool:
        """Whether the next operation of a request has to wait for other large writes."""
        if not pending.is_large:
            return False
        if not (pending.request.hops or self.forwarded_writes.has_room):
            return True
        return not self.local_writes.has_room


def has_only_small_writes(pending: PendingRequest) -> bool:
    """Return whether a request reads nothing, and is not large."""
    return not pending.is_large and READS.isdisjoint(map(type, pending.request.ops))
